//! Connection strings and certificates for PostgreSQL. `psql` is the reference for each of them.

use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use kvorum_launcher::Postgres;
use tempfile::TempDir;

use super::Source;
use super::postgres::start;
use super::postgres_servers::address;

/// Creates certificates as PostgreSQL's manual describes: without alternative names, and with OpenSSL 3.0, of version 1.
const CREATE_CERTIFICATES: &str = r#"
    request() { openssl req -new -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256 -keyout "$1.key" -subj "/CN=$2" "${@:3}"; }
    issue() { request "$1" "$2" | openssl x509 -req -CA "$3.crt" -CAkey "$3.key" -CAcreateserial -out "$1.crt" "${@:4}"; }
    umask 077
    echo basicConstraints=critical,CA:true >ca.ext
    echo subjectAltName=DNS:other.example >named.ext
    printf 'basicConstraints=CA:true\nnameConstraints=permitted;DNS:other.example\n' >limited.ext

    openssl req -new -x509 -nodes -keyout self.key -out self.crt -subj /CN=localhost
    request root root -x509 -out root.crt
    request foreign root -x509 -out foreign.crt
    issue ada ada root
    issue direct localhost root
    issue named db.example root -extfile named.ext
    issue ca ca root -extfile ca.ext
    issue limited limited root -extfile limited.ext
    for issuer in ca limited ada; do
        issue "by-$issuer" db.example "$issuer"
        cat "$issuer.crt" >>"by-$issuer.crt"
    done

    printf '[ca]\ndefault_ca=own\n[own]\ndatabase=index\nrand_serial=yes\npolicy=any\n[any]\ncommonName=supplied\n' >ca.conf
    touch index
    ca() { openssl ca -batch -config ca.conf -cert root.crt -keyfile root.key -md sha256 -outdir . "$@"; }
    request expired db.example -out expired.csr
    ca -in expired.csr -startdate 20200101000000Z -enddate 20200102000000Z -out expired.crt
    ca -revoke direct.crt
    ca -gencrl -crldays 1 -out root.crl
"#;

/// Continues [`CREATE_CERTIFICATES`] with certificates of version 3, and with revocation lists of version 2.
const CREATE_LISTS: &str = r#"
    printf 'basicConstraints=CA:false\nsubjectAltName=DNS:localhost\n' >server.ext
    echo basicConstraints=CA:false >unnamed.ext
    issue server db root -extfile server.ext
    issue unnamed localhost root -extfile unnamed.ext
    issue deep db ca -extfile server.ext
    cp deep.crt alone.crt
    cp deep.key alone.key
    cat ca.crt >>deep.crt
    cat ca.crt root.crt >bundle.crt
    request other other -x509 -out other.crt

    sed -i 's/^database=index/&\ncrlnumber=number/' ca.conf
    echo 01 >number
    list() {
        local name=$1 issuer="-cert $2.crt -keyfile $2.key" revoked=$3
        : >index
        for certificate in $revoked; do ca $issuer -revoke "$certificate.crt"; done
        ca $issuer -gencrl -crldays 1 -out "$name.crl" "${@:4}"
    }
    list clean root ''
    list revoking root 'server unnamed ca'
    list expired root '' -crl_lastupdate 20200101000000Z -crl_nextupdate 20200201000000Z
    list future root '' -crl_lastupdate 20900101000000Z -crl_nextupdate 20900201000000Z
    list other other ''
    list forged foreign ''
    list of-ca ca ''
    cat clean.crl of-ca.crl >chain.crl
    cat revoking.crl of-ca.crl >without-ca.crl
    cat clean.crl revoking.crl >old-and-new.crl
    for name in clean revoking expired other forged; do
        mkdir "$name" && cp "$name.crl" "$name" && openssl rehash "$name"
    done
    mkdir empty .postgresql
"#;

/// Continues [`CREATE_CERTIFICATES`] with certificates that only `psql` accepts.
const CREATE_UNSUPPORTED: &str = r#"
    echo subjectAltName=DNS:localhost >server.ext
    echo subjectAltName=DNS:127.0.0.1 >address.ext
    issue sha512 db root -extfile server.ext -sha512
    issue old-sha512 localhost root -sha512
    issue marked localhost root -extfile ca.ext
    issue address db root -extfile address.ext
    request p521 localhost -x509 -out p521.crt -pkeyopt ec_paramgen_curve:P-521
"#;

/// The exact reason depends on the version of the certificate, and so on that of OpenSSL.
const UNTRUSTED: &str = "invalid peer certificate";

/// A server, and a home directory in which `psql` and the sink run.
struct Setup {
    source: Source,
    server: Postgres,
    home: TempDir,
    port: String,
}

impl Setup {
    async fn start() -> Self {
        let (source, server) = start().await;
        source.put(&[("k/a", "1")]).await;
        let user = "CREATE USER ada SUPERUSER PASSWORD 'a:b/c d'";
        server.sql(user).await.expect("created");
        let port = address(&server).replace("127.0.0.1:", "");
        Self {
            source,
            server,
            home: tempfile::tempdir().expect("a directory"),
            port,
        }
    }

    fn write(&self, name: &str, text: &str) {
        let path = self.home.path().join(name);
        std::fs::write(&path, text).expect("written");
        std::fs::set_permissions(&path, PermissionsExt::from_mode(0o600)).expect("changed");
    }

    /// `more` is a script that creates further files.
    fn create_certificates(&self, more: &str) {
        let mut bash = Command::new("bash");
        bash.args([
            "-eo",
            "pipefail",
            "-c",
            &[CREATE_CERTIFICATES, more].concat(),
        ]);
        self.run(bash, &[]).expect("OpenSSL creates certificates");
    }

    /// Changes the server's files, and restarts it.
    async fn configure(&mut self, certificate: &str, rule: &str) {
        let read = |name: &str| std::fs::read(self.home.path().join(name)).expect("a file");
        let rules = format!("host all postgres all trust\n{rule}\n");
        let settings = "fsync = off\nssl = on\nssl_ca_file = 'root.crt'\n";
        for (name, content) in [
            ("server.crt", read(&format!("{certificate}.crt"))),
            ("server.key", read(&format!("{certificate}.key"))),
            ("root.crt", read("root.crt")),
            ("pg_hba.conf", rules.into()),
            ("postgresql.auto.conf", settings.into()),
        ] {
            self.server.write_file(name, &content).expect("written");
        }
        self.server.restart().await.expect("PostgreSQL starts");
    }

    /// Returns the error output if the command fails.
    fn run(&self, mut command: Command, variables: &[(&str, &str)]) -> Result<(), String> {
        for (name, _) in std::env::vars_os() {
            if name.as_encoded_bytes().starts_with(b"PG") {
                command.env_remove(name);
            }
        }
        let home = self.home.path();
        command.current_dir(home).env("HOME", home);
        command
            .env("PGSYSCONFDIR", home)
            .envs(variables.iter().copied());
        let output = command.output().expect("it runs");
        if output.status.success() {
            return Ok(());
        }
        Err(String::from_utf8_lossy(&output.stderr).into_owned())
    }

    fn sink(&self) -> Command {
        let mut sink = crate::backups::on(&self.source.cluster);
        sink.args(["sink", "run", "shop", "--prefix", "k/", "--once"]);
        sink
    }

    /// Returns the results of `psql` and the sink. `PORT` stands for the server's port.
    fn connect(&self, text: &str, variables: &[(&str, &str)]) -> [Result<(), String>; 2] {
        let text = text.replace("PORT", &self.port);
        let mut psql = Command::new(self.server.programs().join("psql"));
        psql.args(["--no-psqlrc", "--no-password", "--command=SELECT", &text]);
        let mut sink = self.sink();
        sink.env("KVORUM_TO", &text);
        [psql, sink].map(|command| self.run(command, variables))
    }

    #[track_caller]
    fn assert_works(&self, text: &str, variables: &[(&str, &str)]) {
        assert_eq!(self.connect(text, variables), [Ok(()), Ok(())], "{text}");
    }

    #[track_caller]
    fn assert_refused(&self, text: &str, reason: &str) {
        let [psql, sink] = self.connect(text, &[]);
        assert!(psql.is_err(), "psql accepts {text}");
        let message = sink.expect_err(text);
        let has_reason = message.to_lowercase().contains(&reason.to_lowercase());
        assert!(has_reason, "{text}: {message}");
    }

    /// Checks that only the sink refuses, and that it names its limit.
    #[track_caller]
    fn assert_limit(&self, text: &str, limit: &str) {
        let [psql, sink] = self.connect(text, &[]);
        assert_eq!(psql, Ok(()), "{text}");
        let message = sink.expect_err(text);
        assert!(message.contains(limit), "{text}: {message}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL and OpenSSL: run scripts/test --all"]
async fn the_connection_strings_of_psql_work() {
    let mut setup = Setup::start().await;
    let port = setup.port.clone();
    for text in [
        "postgresql://ada@localhost:PORT/postgres?sslmode=allow&gssencmode=disable",
        "postgres:///postgres?host=127.0.0.1&port=PORT&user=ada&sslmode=prefer&target_session_attrs=primary",
        "hostaddr=127.0.0.1 port = PORT user='ada' dbname=postgres keepalives_count=3 client_encoding=auto",
    ] {
        setup.assert_works(text, &[]);
    }
    let variables = [
        ("PGHOST", "127.0.0.1"),
        ("PGPORT", &port),
        ("PGUSER", "postgres"),
    ];
    setup.assert_works("postgres://", &variables);
    setup.assert_refused("postgres://ada@localhost:PORT/missing", "does not exist");

    // Unlike psql, the sink sends a password without TLS only on request.
    let rules = b"host all postgres all trust\nhost all ada all password\n";
    setup.server.write_file("pg_hba.conf", rules).unwrap();
    setup.server.restart().await.unwrap();
    setup.write(".pgpass", &format!("localhost:{port}:*:*:a\\:b/c d\n"));
    let url = "postgres://ada@localhost:PORT/postgres";
    for query in ["", "?sslmode=prefer"] {
        let [_, sink] = setup.connect(&format!("{url}{query}"), &[]);
        assert!(sink.unwrap_err().contains("only over TLS"));
    }
    setup.assert_works(&format!("{url}?sslmode=disable"), &[]);
    setup.assert_works("postgres://postgres@localhost:PORT", &[]);

    setup.create_certificates("");
    let rule = "hostssl all ada all scram-sha-256";
    setup.configure("self", rule).await;
    let service = format!("[shop]\nhost=localhost\nport={port}\nuser=ada\ndbname=postgres\n");
    setup.write(".pg_service.conf", &service);
    setup.assert_works("service=shop sslmode=require channel_binding=require", &[]);
    setup.assert_works("service=shop", &[("PGSSLROOTCERT", "self.crt")]);
    let url = "postgres://ada:a%3Ab%2Fc%20d@127.0.0.1:PORT/postgres?ssl=true";
    setup.assert_works(url, &[]);

    // Other users can see arguments.
    let mut sink = setup.sink();
    sink.args(["--to", &url.replace("PORT", &port)]);
    assert!(
        setup
            .run(sink, &[])
            .unwrap_err()
            .contains("contains a password")
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL and OpenSSL: run scripts/test --all"]
async fn the_certificates_of_postgresqls_manual_are_verified_as_in_psql() {
    let mut setup = Setup::start().await;
    setup.create_certificates("");
    let by_name = |rest: &str| format!("host=localhost port=PORT user=ada dbname=postgres {rest}");
    let by_address = |rest: &str| by_name(&format!("host=127.0.0.1 {rest}"));
    let full = |ca: &str| by_name(&format!("sslmode=verify-full sslrootcert={ca}.crt"));
    let trust = "hostssl all ada all trust";

    setup.configure("self", trust).await;
    setup.assert_works(&by_name(""), &[]);
    setup.assert_works(&full("self"), &[]);
    setup.assert_works(&by_address("sslmode=verify-ca sslrootcert=self.crt"), &[]);
    setup.assert_refused(
        &by_address("sslmode=verify-full sslrootcert=self.crt"),
        "not valid for name",
    );
    setup.assert_refused(
        &by_name("sslmode=require sslrootcert=root.crt"),
        "certificate",
    );
    setup.assert_refused(&by_name("sslmode=verify-full"), "UnknownIssuer");
    let mut sink = setup.sink();
    let to = by_name("").replace("PORT", &setup.port);
    sink.args(["--to", &to, "--to-tls-ca", "self.crt"]);
    assert_eq!(setup.run(sink, &[]), Ok(()));

    setup.configure("direct", "hostssl all ada all cert").await;
    let with_identity =
        |rest: &str| format!("{} sslcert=ada.crt sslkey=ada.key {rest}", full("root"));
    setup.assert_works(&with_identity(""), &[]);
    setup.assert_works(&with_identity("ssl_max_protocol_version=TLSv1.2"), &[]);
    setup.assert_refused(&with_identity("sslrootcert=foreign.crt"), UNTRUSTED);
    setup.assert_refused(&with_identity("sslcrl=root.crl"), "Revoked");
    setup.assert_refused(&with_identity("sslkey=root.key"), "another certificate");
    setup.assert_refused(&full("root"), "client certificate");

    let text = format!("{} host=db.example hostaddr=127.0.0.1", full("root"));
    setup.configure("by-ca", trust).await;
    setup.assert_works(&text, &[]);
    for (certificate, reason) in [
        ("expired", "expired"),
        ("named", "not valid for name"),
        ("by-ada", UNTRUSTED),
        ("by-limited", UNTRUSTED),
    ] {
        setup.configure(certificate, trust).await;
        setup.assert_refused(&text, reason);
    }
}

fn with_root(rest: &str) -> String {
    format!(
        "host=localhost port=PORT user=ada dbname=postgres sslmode=verify-full sslrootcert=root.crt {rest}"
    )
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL and OpenSSL: run scripts/test --all"]
async fn a_connection_needs_a_current_revocation_list_from_each_ca() {
    let mut setup = Setup::start().await;
    setup.create_certificates(CREATE_LISTS);
    let trust = "hostssl all ada all trust";

    setup.configure("server", trust).await;
    for options in [
        "sslmode=verify-full sslcrl=NAME.crl",
        "sslmode=verify-ca host=127.0.0.1 sslcrldir=NAME",
        "sslmode=require sslcrl=NAME.crl",
    ] {
        let with_list = |name| with_root(&options.replace("NAME", name));
        setup.assert_works(&with_list("clean"), &[]);
        for (name, reason) in [
            ("revoking", "is revoked: give"),
            ("expired", "list has expired"),
            ("other", "has no revocation list"),
            ("forged", "valid signature"),
        ] {
            setup.assert_refused(&with_list(name), reason);
        }
    }
    for (options, reason) in [
        ("sslcrl=future.crl", "not valid yet"),
        ("sslcrldir=empty", "contains no revocation list"),
        ("sslcrl=clean.crl host=127.0.0.1", "not valid for name"),
        ("sslcrl=expired.crl sslmode=allow", "list has expired"),
    ] {
        setup.assert_refused(&with_root(options), reason);
    }
    // Of two lists from the same second, psql takes the first.
    let [_, sink] = setup.connect(&with_root("sslcrl=old-and-new.crl"), &[]);
    assert!(sink.unwrap_err().contains("is revoked: give"));
    setup.assert_limit(&with_root("sslcrl=root.crl"), "crlnumber");
    let default = setup.home.path().join(".postgresql/root.crl");
    std::fs::copy(setup.home.path().join("expired.crl"), &default).unwrap();
    setup.assert_refused(&with_root(""), "list has expired");
    std::fs::remove_file(default).unwrap();

    // The intermediate CA comes from the server, or from the trusted file.
    for (certificate, trusted) in [("deep", "root"), ("alone", "bundle")] {
        setup.configure(certificate, trust).await;
        let with_list = |name| with_root(&format!("sslrootcert={trusted}.crt sslcrl={name}.crl"));
        setup.assert_works(&with_list("chain"), &[]);
        setup.assert_refused(&with_list("without-ca"), "is revoked: give");
        setup.assert_refused(&with_list("of-ca"), "has no revocation list");
        setup.assert_refused(&with_list("clean"), "has no revocation list");
    }

    // These certificates are accepted only by the sink's own rules. The server also allows connections without TLS.
    setup.configure("unnamed", "host all ada all trust").await;
    setup.assert_works(&with_root("sslcrl=clean.crl"), &[]);
    setup.assert_refused(&with_root("sslcrl=revoking.crl"), "is revoked: give");
    setup.assert_refused(
        &with_root("sslrootcert=unnamed.crt sslcrl=clean.crl"),
        "root CA",
    );
    setup.assert_limit(
        &with_root("sslmode=prefer sslcrl=revoking.crl"),
        "is revoked: give",
    );
    setup.configure("self", trust).await;
    setup.assert_refused(
        &with_root("sslrootcert=self.crt sslcrl=other.crl"),
        "marked as a CA",
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL and OpenSSL: run scripts/test --all"]
async fn errors_name_the_limits_that_psql_lacks() {
    let mut setup = Setup::start().await;
    setup.create_certificates(CREATE_UNSUPPORTED);
    for (certificate, options, limit) in [
        ("p521", "sslmode=prefer sslrootcert=p521.crt", "not P-521"),
        ("sha512", "", "SHA-256 or SHA-384"),
        ("old-sha512", "", "SHA-256 or SHA-384"),
        ("marked", "sslmode=prefer", "CA:FALSE"),
        ("address", "host=127.0.0.1", "subjectAltName=IP:127.0.0.1"),
    ] {
        setup.configure(certificate, "host all ada all trust").await;
        setup.assert_limit(&with_root(options), limit);
    }

    // PostgreSQL 15 can't create such a hash. The sink gives up before the server would compare it.
    let zeros = format!("{}=", "A".repeat(43));
    let change = format!("ALTER USER ada PASSWORD 'SCRAM-SHA-256$100001:AAAA${zeros}:{zeros}'");
    setup
        .configure("direct", "hostssl all ada all scram-sha-256")
        .await;
    setup.server.sql(&change).await.unwrap();
    setup.assert_refused(
        &with_root("password=secret"),
        "more than 100,000 SCRAM iterations",
    );
}
