//! libpq's connection parameters. Each is taken from the connection string, or else from the service file, or else from
//! its environment variable.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use itertools::Itertools;
use kvorum_types::{Error, Result};

use super::syntax;
use crate::errors;

/// The parameters that the sink uses, with their environment variables.
const SUPPORTED: &[(&str, Option<&str>)] = &[
    ("application_name", Some("PGAPPNAME")),
    ("channel_binding", Some("PGCHANNELBINDING")),
    ("connect_timeout", Some("PGCONNECT_TIMEOUT")),
    ("dbname", Some("PGDATABASE")),
    ("fallback_application_name", None),
    ("host", Some("PGHOST")),
    ("hostaddr", Some("PGHOSTADDR")),
    ("keepalives", None),
    ("keepalives_count", None),
    ("keepalives_idle", None),
    ("keepalives_interval", None),
    ("options", Some("PGOPTIONS")),
    ("passfile", Some("PGPASSFILE")),
    ("password", Some("PGPASSWORD")),
    ("port", Some("PGPORT")),
    ("service", Some("PGSERVICE")),
    ("servicefile", Some("PGSERVICEFILE")),
    ("ssl_max_protocol_version", Some("PGSSLMAXPROTOCOLVERSION")),
    ("ssl_min_protocol_version", Some("PGSSLMINPROTOCOLVERSION")),
    ("sslcert", Some("PGSSLCERT")),
    ("sslcertmode", Some("PGSSLCERTMODE")),
    ("sslcrl", Some("PGSSLCRL")),
    ("sslcrldir", Some("PGSSLCRLDIR")),
    ("sslkey", Some("PGSSLKEY")),
    ("sslmode", Some("PGSSLMODE")),
    ("sslnegotiation", Some("PGSSLNEGOTIATION")),
    ("sslrootcert", Some("PGSSLROOTCERT")),
    ("sslsni", Some("PGSSLSNI")),
    ("target_session_attrs", Some("PGTARGETSESSIONATTRS")),
    ("tcp_user_timeout", None),
    ("user", Some("PGUSER")),
];

/// The parameters that change neither the sink's results nor its security.
const IGNORED: &[&str] = &[
    "client_encoding",
    "gssdelegation",
    "gsslib",
    "krbsrvname",
    "load_balance_hosts",
    "max_protocol_version",
    "min_protocol_version",
    "sslcompression",
    "sslkeylogfile",
    "sslpassword",
];

/// The parameters that demand something that the sink can't do, with their variables and their harmless values.
const UNSUPPORTED: &[(&str, Option<&str>, &[&str])] = &[
    ("gssencmode", Some("PGGSSENCMODE"), &["disable", "prefer"]),
    ("replication", None, &["0", "false", "no", "off"]),
    ("require_auth", Some("PGREQUIREAUTH"), &[]),
    ("requirepeer", Some("PGREQUIREPEER"), &[]),
];

/// What libpq takes from its process and its installation.
#[derive(Default)]
pub struct Environment {
    pub variables: BTreeMap<String, String>,
    pub home: Option<PathBuf>,
    /// The name of the operating system's user.
    pub user: Option<String>,
    /// The host, if no parameter names one.
    pub socket_directory: PathBuf,
}

impl Environment {
    pub fn of_process() -> Self {
        let variables = std::env::vars_os().filter_map(|(name, value)| {
            Some((name.into_string().ok()?, value.into_string().ok()?))
        });
        // Linux distributions compile libpq with this directory. PostgreSQL's own default is /tmp.
        let packaged = Path::new("/var/run/postgresql");
        let socket_directory = if packaged.is_dir() {
            packaged
        } else {
            Path::new("/tmp")
        };
        Self {
            variables: variables
                .filter(|(name, value)| name.starts_with("PG") && !value.is_empty())
                .collect(),
            home: std::env::home_dir(),
            user: whoami::username().ok(),
            socket_directory: socket_directory.to_owned(),
        }
    }
}

pub struct Parameters {
    values: BTreeMap<String, String>,
    pub environment: Environment,
}

impl Parameters {
    /// Reads a connection string, which may contain a password only if it `is_secret`.
    pub fn new(text: &str, is_secret: bool, environment: Environment) -> Result<Self> {
        let mut parameters = Self {
            values: BTreeMap::new(),
            environment,
        };
        // In a connection string, the last value of a parameter counts. In a service file, the first one does.
        parameters.add_missing(syntax::parse(text)?.into_iter().rev());
        if !is_secret && parameters.get("password").is_some() {
            return Err(errors::password_in_url());
        }
        let service = parameters.read_service()?;
        parameters.add_missing(service);
        let variables = parameters.variables();
        parameters.add_missing(variables);
        parameters.check()?;
        Ok(parameters)
    }

    /// Returns a parameter. An empty value selects the default.
    pub fn get(&self, keyword: &str) -> Option<&str> {
        let value = self.values.get(keyword)?;
        (!value.is_empty()).then_some(value)
    }

    /// Returns the items of a parameter that is a list.
    pub fn list(&self, keyword: &str) -> Vec<&str> {
        self.get(keyword)
            .map(|list| list.split(',').collect())
            .unwrap_or_default()
    }

    /// Returns the meaning of a parameter that must be one of a few words.
    pub fn choice<T: Copy>(&self, keyword: &str, choices: &[(&str, T)]) -> Result<Option<T>> {
        let Some(value) = self.get(keyword) else {
            return Ok(None);
        };
        match choices
            .iter()
            .find(|(word, _)| word.eq_ignore_ascii_case(value))
        {
            Some((_, meaning)) => Ok(Some(*meaning)),
            None => Err(Error::invalid(format!(
                "PostgreSQL's parameter {keyword} is {value:?}; expected one of: {}",
                choices.iter().map(|(word, _)| word).join(", ")
            ))),
        }
    }

    /// Returns the file that a parameter names, or else the file `default` in the home directory, if that exists.
    pub fn file(&self, keyword: &str, default: &str) -> Option<PathBuf> {
        self.get(keyword)
            .map(PathBuf::from)
            .or_else(|| self.in_home(default))
    }

    fn in_home(&self, name: &str) -> Option<PathBuf> {
        Some(self.environment.home.as_ref()?.join(name)).filter(|path| path.exists())
    }

    fn add_missing(&mut self, pairs: impl IntoIterator<Item = (String, String)>) {
        for (keyword, value) in pairs {
            let (keyword, value) = match keyword.as_str() {
                "requiressl" if value.starts_with('1') => ("sslmode".into(), "require".into()),
                "requiressl" => continue,
                // This is the name in tokio-postgres.
                "keepalives_retries" => ("keepalives_count".into(), value),
                _ => (keyword, value),
            };
            self.values.entry(keyword).or_insert(value);
        }
    }

    fn variables(&self) -> Vec<(String, String)> {
        known_parameters()
            .filter_map(|(keyword, variable)| {
                let value = self.environment.variables.get(variable?)?;
                Some((keyword.to_owned(), value.clone()))
            })
            .collect()
    }

    /// Returns the parameters of the selected service, from the first file that defines it.
    fn read_service(&self) -> Result<Vec<(String, String)>> {
        let variable = |name: &str| self.environment.variables.get(name).map(String::as_str);
        let Some(service) = self.get("service").or(variable("PGSERVICE")) else {
            return Ok(Vec::new());
        };
        let own = self.get("servicefile").or(variable("PGSERVICEFILE"));
        let own = own
            .map(PathBuf::from)
            .or_else(|| self.in_home(".pg_service.conf"));
        let shared = Path::new(variable("PGSYSCONFDIR").unwrap_or("/etc/postgresql-common"))
            .join("pg_service.conf");
        for path in own.iter().chain(shared.exists().then_some(&shared)) {
            if let Some(pairs) = find_service(path, service)? {
                return Ok(pairs);
            }
        }
        Err(Error::invalid(format!(
            "PostgreSQL's service {service:?} is not defined: add it to ~/.pg_service.conf, or set PGSERVICEFILE"
        )))
    }

    fn check(&self) -> Result<()> {
        for keyword in self.values.keys() {
            let is_known = IGNORED.contains(&keyword.as_str())
                || known_parameters().any(|(known, _)| known == keyword);
            if !is_known {
                return Err(Error::invalid(format!(
                    "the sink doesn't know the parameter {keyword:?} for PostgreSQL: correct or remove it"
                )));
            }
        }
        for (keyword, _, harmless) in UNSUPPORTED {
            if let Some(value) = self.get(keyword)
                && !harmless.contains(&value)
            {
                return Err(Error::invalid(format!(
                    "the sink doesn't support {keyword}={value} for PostgreSQL: remove it from the connection string, \
                     the service file or the environment"
                )));
            }
        }
        Ok(())
    }
}

fn known_parameters() -> impl Iterator<Item = (&'static str, Option<&'static str>)> {
    let unsupported = UNSUPPORTED
        .iter()
        .map(|(keyword, variable, _)| (*keyword, *variable));
    SUPPORTED.iter().copied().chain(unsupported)
}

/// Returns the lines `KEYWORD=VALUE` after the line `[SERVICE]`, if the file has this line.
fn find_service(path: &Path, service: &str) -> Result<Option<Vec<(String, String)>>> {
    let text = read_text(path)?;
    let header = format!("[{service}]");
    let mut lines = (1_usize..)
        .zip(text.lines().map(str::trim))
        .filter(|(_, line)| !line.is_empty() && !line.starts_with('#'));
    if !lines.any(|(_, line)| line.starts_with(&header)) {
        return Ok(None);
    }
    let section = lines.take_while(|(_, line)| !line.starts_with('['));
    let pairs = section.map(|(number, line)| match line.split_once('=') {
        Some((keyword, value)) if syntax::has_keywords(line) => {
            Ok((keyword.trim_end().to_owned(), value.to_owned()))
        }
        _ => Err(Error::invalid(format!(
            "line {number} of {} must have the form KEYWORD=VALUE",
            path.display()
        ))),
    });
    pairs.collect::<Result<_>>().map(Some)
}

/// Reads a service file or a password file.
pub fn read_text(path: &Path) -> Result<String> {
    let unreadable =
        |reason: String| Error::invalid(format!("can't read {}: {reason}", path.display()));
    if !path.is_file() {
        return Err(unreadable("it is missing, or not a regular file".into()));
    }
    let bytes = std::fs::read(path).map_err(|error| unreadable(error.to_string()))?;
    let text = String::from_utf8_lossy(&bytes);
    Ok(text.trim_start_matches('\u{feff}').to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str, variables: &[(&str, &str)]) -> Result<Parameters> {
        let home = tempfile::tempdir().unwrap();
        let services = "[other]\nuser=other\n\n[shop]\r\n# A comment\r\n host=service\r\nport=2\r\nport=3\r\n[bad]\nhunter2";
        std::fs::write(home.path().join(".pg_service.conf"), services).unwrap();
        let directory = [("PGSYSCONFDIR", home.path().to_str().unwrap())];
        let environment = Environment {
            variables: (variables.iter().chain(&directory))
                .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
                .collect(),
            home: Some(home.path().to_owned()),
            ..Environment::default()
        };
        Parameters::new(text, false, environment)
    }

    #[test]
    fn the_string_overrides_the_service_which_overrides_the_variables() {
        let variables = [
            ("PGSERVICE", "shop"),
            ("PGPORT", "4"),
            ("PGUSER", "ada"),
            ("PGDATABASE", "shop"),
        ];
        let parameters = read("postgres://first?host=last&dbname=", &variables).unwrap();
        assert_eq!(
            ["host", "port", "user", "dbname"].map(|keyword| parameters.get(keyword)),
            [Some("last"), Some("2"), Some("ada"), None]
        );
    }

    #[test]
    fn a_demand_that_the_sink_cannot_meet_is_never_ignored() {
        assert!(read("gssencmode=prefer client_encoding=auto", &[]).is_ok());
        for (text, variables, reason) in [
            ("gssencmode=require", &[][..], "gssencmode=require"),
            ("host=db", &[("PGREQUIREAUTH", "md5")], "require_auth=md5"),
            ("ssl_mode=require", &[], "ssl_mode"),
            ("service=missing", &[], "not defined"),
            ("service=bad", &[], "line 10"),
        ] {
            let error = read(text, variables).err().expect(text);
            assert!(error.message.contains(reason), "{error}");
            assert!(!error.message.contains("hunter2"), "{error}");
        }
    }
}
