//! The settings of object storage. The parameters of the location override the environment, which overrides our defaults.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::str::FromStr;

use object_store::aws::AmazonS3ConfigKey;
use object_store::azure::AzureConfigKey;
use object_store::gcp::GoogleConfigKey;
use url::Url;

const S3_CHECKSUM: &str = "aws_checksum_algorithm";
const ENDPOINTS: &[&str] = &[
    "aws_endpoint",
    "aws_endpoint_url_s3",
    "aws_endpoint_url_sts",
    "aws_metadata_endpoint",
    "google_base_url",
    "azure_storage_endpoint",
    "azure_storage_authority_host",
    "azure_msi_endpoint",
];
/// These contain JSON or PEM.
const MULTI_LINE: &[&str] = &["google_service_account_key", "proxy_ca_certificate"];

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Provider {
    S3,
    Google,
    Azure,
}

impl Provider {
    /// Returns the key that an environment variable sets, if it is one of this provider. A key can have several variables.
    fn key_of(self, variable: &str) -> Option<String> {
        fn parse<K: FromStr + AsRef<str>>(variable: &str, prefix: &str) -> Option<String> {
            let key: K = variable.to_ascii_lowercase().parse().ok()?;
            variable.starts_with(prefix).then(|| key.as_ref().into())
        }
        match self {
            Self::S3 => parse::<AmazonS3ConfigKey>(variable, "AWS_"),
            Self::Google => parse::<GoogleConfigKey>(variable, "GOOGLE_"),
            Self::Azure => parse::<AzureConfigKey>(variable, "AZURE_"),
        }
    }

    /// Returns the parameters that a location can have, each with its key. Secrets don't belong in a command line.
    fn parameters(self) -> &'static [(&'static str, &'static str)] {
        const ALLOW_HTTP: (&str, &str) = ("allow_http", "allow_http");
        match self {
            // This key has precedence over `aws_endpoint`.
            Self::S3 => &[
                ("endpoint", "aws_endpoint_url_s3"),
                ("region", "aws_region"),
                ALLOW_HTTP,
            ],
            Self::Google => &[("endpoint", "google_base_url"), ALLOW_HTTP],
            Self::Azure => &[("endpoint", "azure_storage_endpoint"), ALLOW_HTTP],
        }
    }

    fn default_values(self) -> &'static [(&'static str, &'static str)] {
        match self {
            // A bucket with Object Lock needs a checksum in each upload. The signature needs this one anyway.
            Self::S3 => &[(S3_CHECKSUM, "sha256")],
            // The library retries a throttled deletion only if it is a request of its own.
            Self::Google => &[("google_disable_bulk_delete", "true")],
            Self::Azure => &[],
        }
    }
}

pub(super) struct Settings {
    pub provider: Provider,
    /// The location without its parameters.
    pub url: Url,
    /// The keys are those of `object_store`.
    pub values: BTreeMap<String, String>,
}

impl Settings {
    /// An error names the variable or the parameter, but never its value, which may be a secret.
    pub fn read(
        mut url: Url,
        environment: impl IntoIterator<Item = (OsString, OsString)>,
    ) -> Result<Self, String> {
        let provider = provider_of(&url)?;
        let parameters = Vec::from_iter(url.query_pairs().into_owned());
        url.set_query(None);
        let defaults = provider.default_values().iter();
        let mut settings = Self {
            provider,
            url,
            values: defaults
                .map(|&(key, value)| (key.to_owned(), value.to_owned()))
                .collect(),
        };

        // If two variables set the same key, the result must not depend on their order in the environment.
        for (name, value) in BTreeMap::from_iter(environment) {
            settings.set_variable(&name.to_string_lossy(), value.to_str())?;
        }
        for (name, value) in &parameters {
            settings.set_parameter(name, value)?;
        }
        settings
            .values
            .retain(|key, value| key != S3_CHECKSUM || !value.eq_ignore_ascii_case("none"));
        Ok(settings)
    }

    fn set_variable(&mut self, name: &str, value: Option<&str>) -> Result<(), String> {
        let Some(key) = self.provider.key_of(name) else {
            return Ok(());
        };
        let value = value.ok_or_else(|| format!("{name} is not valid UTF-8: correct it"))?;
        // A secret that was made from a file often ends with a newline, and may begin with a byte order mark.
        match value.trim_start_matches('\u{feff}').trim() {
            "" => Ok(()),
            value => self.set(name, &key, value),
        }
    }

    fn set_parameter(&mut self, name: &str, value: &str) -> Result<(), String> {
        let known = self.provider.parameters();
        let Some((_, key)) = known.iter().find(|(known, _)| *known == name) else {
            let names = Vec::from_iter(known.iter().map(|(name, _)| *name)).join(", ");
            return Err(format!(
                "unknown parameter {name:?}; expected one of: {names}. Give other settings in environment variables"
            ));
        };
        if value.is_empty() {
            return Err(format!(
                "the parameter {name} is empty: give it a value, or remove it"
            ));
        }
        // The library would send the requests to Azure's emulator instead.
        if name == "endpoint" && self.values.contains_key("azure_storage_use_emulator") {
            return Err(
                "the parameter endpoint conflicts with AZURE_STORAGE_USE_EMULATOR: remove one of them".into(),
            );
        }
        self.set(&format!("the parameter {name}"), key, value)
    }

    fn set(&mut self, source: &str, key: &str, value: &str) -> Result<(), String> {
        if !MULTI_LINE.contains(&key) && value.contains(char::is_control) {
            return Err(format!(
                "{source} contains a line break or another control character: remove it"
            ));
        }
        if ENDPOINTS.contains(&key) && !is_endpoint(value) {
            return Err(format!(
                "{source} must be a URL that begins with https:// or http://, such as https://storage.example.com:9000"
            ));
        }
        self.values.insert(key.to_owned(), value.to_owned());
        Ok(())
    }
}

/// Also rejects the parts of a URL that the library would ignore.
fn provider_of(url: &Url) -> Result<Provider, &'static str> {
    let provider = match url.scheme() {
        "s3" => Provider::S3,
        "gs" => Provider::Google,
        "az" => Provider::Azure,
        _ => return Err("expected a directory, or a URL that begins with s3://, gs:// or az://"),
    };
    // Azure's locations can have the form `az://container@account.blob.core.windows.net`.
    let has_user = !url.username().is_empty() && provider != Provider::Azure;
    if has_user || url.password().is_some() {
        Err("a location can't contain credentials: give them in environment variables")
    } else if url.port().is_some() {
        Err(
            "a location begins with the bucket, not with a server: add ?endpoint=https://HOST:PORT instead",
        )
    } else if url.fragment().is_some() {
        Err("a location can't contain #: remove it")
    } else {
        Ok(provider)
    }
}

/// Checks the text itself, because the library appends paths to it, and `Url` forgives more than the HTTP client.
fn is_endpoint(text: &str) -> bool {
    let is_plain = |c: char| c.is_ascii_graphic() && !"?#\"<>\\`{}".contains(c);
    (text.starts_with("https://") || text.starts_with("http://"))
        && text.chars().all(is_plain)
        && Url::parse(text).is_ok()
}

#[cfg(test)]
mod tests {
    use std::os::unix::ffi::OsStringExt;

    use super::*;

    fn read(location: &str, environment: &[(&str, &str)]) -> Result<Settings, String> {
        let environment = environment
            .iter()
            .map(|&(name, value)| (name.into(), value.into()));
        Settings::read(Url::parse(location).unwrap(), environment)
    }

    fn values(location: &str, environment: &[(&str, &str)]) -> BTreeMap<String, String> {
        read(location, environment).unwrap().values
    }

    #[test]
    fn a_variable_from_a_file_equals_its_clean_twin() {
        let clean = values("s3://b", &[("AWS_ACCESS_KEY_ID", "id")]);
        assert_eq!(clean["aws_access_key_id"], "id");
        for value in ["id\n", "id\r\n", " id\t", "\u{feff}id\r\n", "id\u{a0}"] {
            let environment = [
                ("AWS_ACCESS_KEY_ID", value),
                ("AWS_SESSION_TOKEN", "\n"),
                ("AWS_REGION", ""),
                ("AWS_PAGER", "a\nb"),
                ("AZURE_ENDPOINT", "of another provider"),
                ("ENDPOINT", "of another program"),
            ];
            assert_eq!(values("s3://b", &environment), clean, "{value:?}");
        }
        let key = values("gs://b", &[("GOOGLE_SERVICE_ACCOUNT_KEY", "{\n}\n")]);
        assert_eq!(key["google_service_account_key"], "{\n}");
    }

    #[test]
    fn parameters_override_variables_and_variables_override_defaults() {
        let environment = [("AWS_REGION", "a"), ("AWS_CHECKSUM_ALGORITHM", "crc64nvme")];
        let settings = read("s3://b/path?region=c", &environment).unwrap();
        assert_eq!(settings.url.as_str(), "s3://b/path");
        assert_eq!(settings.values["aws_region"], "c");
        assert_eq!(settings.values[S3_CHECKSUM], "crc64nvme");
        assert_eq!(values("s3://b", &[])[S3_CHECKSUM], "sha256");
        assert!(values("s3://b", &[("AWS_CHECKSUM_ALGORITHM", "none")]).is_empty());
    }

    #[test]
    fn errors_name_the_cause_but_no_secret() {
        let refused = |location, environment: &[(&str, &str)], cause| {
            let error = read(location, environment).err().expect(location);
            assert!(
                error.contains(cause) && !error.contains("hunter2"),
                "{error}"
            );
        };
        for (location, cause) in [
            ("s3://b?secret_access_key=hunter2", "unknown parameter"),
            ("gs://b?region=eu", "expected one of: endpoint, allow_http"),
            ("s3://b?endpoint=", "endpoint is empty"),
            ("az://b?endpoint=hunter2:9000", "endpoint must be a URL"),
            ("s3://b?region=a%0Ab", "region contains a line break"),
            ("s3://ada:hunter2@b", "credentials"),
            ("s3://minio:9000/b", "begins with the bucket"),
            ("s3://b/a#b", "can't contain #"),
        ] {
            refused(location, &[], cause);
        }
        for (location, name, value) in [
            ("s3://b", "AWS_ENDPOINT", "hunter2:9000"),
            ("s3://b", "AWS_ENDPOINT_URL", "https://"),
            ("s3://b", "AWS_ENDPOINT_URL_S3", "https://a/b c"),
            ("s3://b", "AWS_SESSION_TOKEN", "hunter2\nhunter2"),
            ("gs://b", "GOOGLE_BASE_URL", "\"https://hunter2\""),
            ("az://b", "AZURE_ENDPOINT", "https://a?sig=hunter2"),
            (
                "az://b?endpoint=https://a",
                "AZURE_STORAGE_USE_EMULATOR",
                "true",
            ),
        ] {
            refused(location, &[(name, value)], name);
        }

        let binary = [("AWS_ACCESS_KEY_ID".into(), OsString::from_vec(vec![0xff]))];
        let error = Settings::read(Url::parse("s3://b").unwrap(), binary).err();
        assert!(error.unwrap().starts_with("AWS_ACCESS_KEY_ID is not"));
    }
}
