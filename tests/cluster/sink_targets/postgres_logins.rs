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

    fn create_certificates(&self) {
        let mut bash = Command::new("bash");
        bash.args(["-eo", "pipefail", "-c", CREATE_CERTIFICATES]);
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

    setup.create_certificates();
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
    setup.create_certificates();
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
