//! `kvorum user`: manage users.

use clap::Subcommand;
use serde_json::json;

use crate::context::CliContext;
use crate::exit::{CliError, Exit};
use crate::{admin, output};
use kvorum_protocol::v1;
use kvorum_protocol::v1::change_access_request::What;
use kvorum_types::{Error, Result};

const EXAMPLES: &str = "\
Examples:
  kvorum user create ada --role shop                      asks for the password
  kvorum user create ci --password-stdin < password.txt
  kvorum user create billing --no-password --role shop    authenticates with a certificate
  kvorum user create app --grant write:keys:app/          also creates the role app
  kvorum user create kube-apiserver-etcd-client --no-password --grant write:keys:
  kvorum user add-role ada reports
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
    /// Delete a user. The user's tokens and certificates no longer give access.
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
            match std::io::stdin().lines().next() {
                Some(line) => line.map_err(unreadable)?,
                None => String::new(),
            }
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
            super::change(context, name, What::CreateUser(user), done).await
        }
        Command::Drop { name } => {
            let done = format!("dropped user {name}");
            super::change(context, name, What::DropUser(true), done).await
        }
        Command::SetPassword { name, password } => {
            let done = format!("changed the password of user {name}");
            super::change(context, name, What::SetPassword(password.read()?), done).await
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

async fn list(context: &CliContext) -> Result<Exit, CliError> {
    let mut table = output::table(&[
        "USER",
        "ROLES",
        "PASSWORD",
        "CONNECTIONS",
        "REQUESTS/S",
        "MEMORY MIB",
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
        table.add_row(cells.into_iter().chain(limits.map(output::or_dash)));
        let quota = json!({ "connections": limits[0], "requests_per_s": limits[1], "memory_mib": limits[2] });
        objects.push(json!({ "name": user.name, "roles": user.roles, "has_password": user.has_password, "quota": quota }));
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
        "the cluster doesn't use TLS: everyone may do everything".into()
    } else {
        let mut text = caller.user.clone();
        for grant in &caller.grants {
            text += &format!("\n  {}", super::grant_text(context, grant));
        }
        text
    };
    context.finish(
        text,
        json!({ "user": caller.user, "grants": super::grants_json(context, &caller.grants) }),
    )
}
