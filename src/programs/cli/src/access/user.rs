//! `kvorum user`: manage users.

use std::path::{Path, PathBuf};

use clap::Subcommand;
use serde_json::json;

use crate::admin;
use kvorum_access::KeyFingerprint;
use kvorum_command::context::CliContext;
use kvorum_command::exit::{CliError, Exit, file_error};
use kvorum_command::output;
use kvorum_command::output::Text;
use kvorum_input_formats::lines::{LineReader, ReadError};
use kvorum_protocol::v1;
use kvorum_protocol::v1::change_access_request::What;
use kvorum_tls::CertificateInfo;
use kvorum_types::{Error, Result};

const EXAMPLES: &str = "\
Examples:
  kvorum user create ada --role shop                      asks for the password
  kvorum user create ci --password-stdin < password.txt
  kvorum user create billing --no-password --role shop    authenticates with a certificate
  kvorum user create app --grant write:keys:app/          also creates the role app
  kvorum user create kube-apiserver-etcd-client --no-password --grant write:keys:
  kvorum user add-role ada reports
  kvorum user set-certificates ada certs/ada.crt          revokes all other certificates of ada
  kvorum user set-quota ada --requests-per-s 1000 --connections 50
  kvorum user whoami

Changes take effect on all nodes within a second. Nodes check users only if they use TLS.";

#[derive(Subcommand, Debug)]
#[command(after_help = EXAMPLES)]
pub enum Command {
    /// List all users.
    List,
    /// Show your own name and permissions.
    Whoami,
    /// Create a user.
    Create {
        /// The name: 1 to 64 letters, digits or characters from _-.:@.
        name: String,
        /// A role of the user. Can be repeated.
        #[arg(long, value_name = "ROLE")]
        role: Vec<String>,
        /// Also create a role with the user's name and this permission: see `kvorum role grant`. Can be repeated.
        #[arg(long, value_name = "LEVEL:SCOPE:TARGET")]
        grant: Vec<String>,
        #[command(flatten)]
        password: PasswordArgs,
    },
    /// Delete a user. The user's tokens and certificates no longer give access, even if a later user gets this name.
    Drop {
        /// The user.
        name: String,
    },
    /// Change the password of a user. The user's tokens become invalid.
    SetPassword {
        /// The user.
        name: String,
        #[command(flatten)]
        password: PasswordArgs,
    },
    /// Choose which certificates authenticate a user. By default, all with its name do, or none if an earlier user had
    /// this name.
    #[command(group = clap::ArgGroup::new("accepted").required(true))]
    #[command(override_usage = "kvorum user set-certificates <NAME> <FILE...|--none|--any>")]
    SetCertificates {
        /// The user.
        name: String,
        /// Accept only certificates with the same keys as these.
        #[arg(value_name = "FILE", group = "accepted")]
        files: Vec<PathBuf>,
        /// Accept no certificate.
        #[arg(long, group = "accepted")]
        none: bool,
        /// Accept all certificates with the user's name, even those of earlier users.
        #[arg(long, group = "accepted")]
        any: bool,
    },
    /// Give a user a role.
    AddRole {
        /// The user.
        name: String,
        /// The role.
        role: String,
    },
    /// Take a role away from a user.
    RemoveRole {
        /// The user.
        name: String,
        /// The role.
        role: String,
    },
    /// Limit what a user may use on each node. 0 means unlimited.
    #[command(group = clap::ArgGroup::new("limits").required(true).multiple(true))]
    SetQuota {
        /// The user.
        name: String,
        /// The number of open connections. The client library opens two connections to each node.
        #[arg(long, value_name = "N", group = "limits")]
        connections: Option<u32>,
        /// The average number of requests per second.
        #[arg(long, value_name = "N", group = "limits")]
        requests_per_s: Option<u32>,
        /// The memory for requests in progress, in MiB.
        #[arg(long, value_name = "MIB", group = "limits")]
        memory_mib: Option<u32>,
    },
}

#[derive(clap::Args, Debug)]
#[group(multiple = false)]
pub struct PasswordArgs {
    /// Read the password from the first line of standard input, instead of asking for it.
    #[arg(long)]
    password_stdin: bool,
    /// Set no password. The user can authenticate only with a certificate.
    #[arg(long)]
    no_password: bool,
}

impl PasswordArgs {
    /// Returns the new password. It is empty only with `--no-password`.
    fn read(&self) -> Result<String> {
        let unreadable = |error| {
            Error::invalid(format!(
                "can't read the password ({error}): use --password-stdin or --no-password"
            ))
        };
        let ask = |prompt| rpassword::prompt_password(prompt).map_err(unreadable);
        if self.no_password {
            return Ok(String::new());
        }

        let password = if self.password_stdin {
            let mut lines = LineReader::new(Box::new(std::io::stdin())).map_err(unreadable)?;
            let line = lines.next_line().map_err(|error| match error {
                ReadError::File(error) => unreadable(error),
                ReadError::Line(bad) => unreadable(std::io::Error::other(bad.reason)),
            })?;
            let text = line.map(|line| line.text().to_vec()).unwrap_or_default();
            String::from_utf8(text).map_err(|error| unreadable(std::io::Error::other(error)))?
        } else {
            let password = ask("New password: ")?;
            if ask("Repeat the password: ")? != password {
                return Err(Error::invalid("the passwords differ. Nothing was changed"));
            }
            password
        };
        if password.is_empty() {
            return Err(Error::invalid(
                "the password is empty. Nothing was changed: give one, or add --no-password",
            ));
        }
        Ok(password)
    }
}

pub async fn run(context: &CliContext, command: Command) -> Result<Exit, CliError> {
    match command {
        Command::List => list(context).await,
        Command::Whoami => whoami(context).await,
        Command::Create {
            name,
            role,
            grant,
            password,
        } => {
            let grants = grant
                .iter()
                .map(|text| super::role::parse_grant(context, text))
                .collect::<Result<_>>()?;
            let user = v1::CreateUser {
                password: password.read()?,
                roles: role,
                grants,
            };
            let done = if grant.is_empty() {
                format!("created user {name}")
            } else {
                format!("created user {name} and role {name}")
            };
            let exit = super::change(context, name.clone(), What::CreateUser(user), done).await?;
            report_used_name(context, &name).await;
            Ok(exit)
        }
        Command::Drop { name } => {
            let done = format!("dropped user {name}");
            super::change(context, name, What::DropUser(true), done).await
        }
        Command::SetPassword { name, password } => {
            let done = format!("changed the password of user {name}");
            super::change(context, name, What::SetPassword(password.read()?), done).await
        }
        Command::SetCertificates {
            name, files, any, ..
        } => {
            let keys = files.iter().map(|path| certificate_key(path, &name));
            let keys = keys.collect::<Result<_, CliError>>()?;
            let done = format!("changed the certificates of user {name}");
            let certificates = v1::AcceptedCertificates { any, keys };
            super::change(context, name, What::SetCertificates(certificates), done).await
        }
        Command::AddRole { name, role } => {
            let done = format!("user {name} now has the role {role}");
            super::change(context, name, What::AddRole(role), done).await
        }
        Command::RemoveRole { name, role } => {
            let done = format!("user {name} no longer has the role {role}");
            super::change(context, name, What::RemoveRole(role), done).await
        }
        Command::SetQuota {
            name,
            connections,
            requests_per_s,
            memory_mib,
        } => {
            let quota = v1::Quota {
                connections,
                requests_per_s,
                memory_mib,
            };
            let done = format!("changed the quota of user {name}");
            super::change(context, name, What::SetQuota(quota), done).await
        }
    }
}

/// Tells the administrator if a new user accepts no certificates.
async fn report_used_name(context: &CliContext, name: &str) {
    let is_affected = |user: &v1::User| user.name == name && listed_keys(user).is_some();
    match super::list(context).await {
        Ok(access) if access.users.iter().any(is_affected) => tracing::warn!(
            "an earlier user may have had this name, so a certificate works only after `kvorum user set-certificates \
             {name} FILE`"
        ),
        Ok(_) => {}
        Err(error) => tracing::warn!(%error, "can't check which certificates the new user accepts"),
    }
}

/// Returns the keys of the certificates that a user accepts, or `None` if it accepts all.
fn listed_keys(user: &v1::User) -> Option<&[String]> {
    let certificates = user.certificates.as_ref()?;
    (!certificates.any).then_some(&certificates.keys[..])
}

/// Returns the fingerprint of the key in a certificate of `user`.
fn certificate_key(path: &Path, user: &str) -> Result<String, CliError> {
    let content = std::fs::read(path).map_err(|error| file_error(path, "read", &error))?;
    let certificate = CertificateInfo::from_pem(path, &content)?;
    if certificate.name != user {
        return Err(Error::invalid(format!(
            "{} has the common name {:?}. Nothing was changed: give a certificate of {user}",
            path.display(),
            certificate.name
        ))
        .into());
    }
    Ok(KeyFingerprint(certificate.key_sha256).to_string())
}

async fn list(context: &CliContext) -> Result<Exit, CliError> {
    let mut table = output::table(&[
        "USER",
        "ROLES",
        "PASSWORD",
        "CONNECTIONS",
        "REQUESTS/S",
        "MEMORY MIB",
        "CERTIFICATES",
    ]);
    let mut objects = Vec::new();
    for user in super::list(context).await?.users {
        let quota = user.quota.unwrap_or_default();
        let limits = [quota.connections, quota.requests_per_s, quota.memory_mib]
            .map(|limit| limit.filter(|limit| *limit > 0));
        let password = if user.has_password { "yes" } else { "no" };
        let cells = [
            user.name.clone(),
            output::dash(&user.roles.join(",")),
            password.into(),
        ];
        let keys = listed_keys(&user);
        let certificates = keys.map_or("any".to_owned(), |keys| keys.len().to_string());
        let cells = cells.into_iter().chain(limits.map(output::or_dash));
        table.add_row(cells.chain([certificates]));
        let quota = json!({ "connections": limits[0], "requests_per_s": limits[1], "memory_mib": limits[2] });
        objects.push(json!({ "name": user.name, "roles": user.roles, "has_password": user.has_password, "quota": quota, "certificate_keys": keys }));
    }
    context.finish(table.trim_fmt(), json!({ "users": objects }))
}

async fn whoami(context: &CliContext) -> Result<Exit, CliError> {
    let caller = admin::try_each(context, async |address| {
        let reply = super::connect(context, address)
            .await?
            .get_caller(v1::GetCallerRequest {})
            .await;
        admin::read_reply(context, address, reply).await
    })
    .await?;
    let text = if caller.user.is_empty() {
        Text::from("the cluster doesn't use TLS: everyone may do everything")
    } else {
        let mut text = Text::from(&caller.user);
        for grant in &caller.grants {
            text.push(format!("  {}", super::grant_text(context, grant)));
        }
        text
    };
    context.finish(
        text,
        json!({ "user": caller.user, "grants": super::grants_json(context, &caller.grants) }),
    )
}
