//! `kvorum role`: manage roles and their permissions.

use clap::Subcommand;
use clap::builder::PossibleValuesParser;
use serde_json::json;

use super::grant_text;
use kvorum_access::{AccessLevel, Grant, GrantScope};
use kvorum_command::context::CliContext;
use kvorum_command::exit::{CliError, Exit};
use kvorum_command::output;
use kvorum_protocol::v1;
use kvorum_protocol::v1::change_access_request::What;
use kvorum_types::{Error, KeyRange, Result, tuple};

const EXAMPLES: &str = "\
Examples:
  kvorum role create shop
  kvorum role grant shop write keys order/           read and write the keys that begin with order/
  kvorum role grant shop read keys ''                read all keys
  kvorum role grant shop read range a..m             read the keys from a up to, but not including, m
  kvorum role grant shop read index 'orders_*'       query the indexes whose names begin with orders_
  kvorum role grant shop write saga checkout         start, signal and cancel these sagas
  kvorum role grant shop write namespace default     run the Temporal workflows of this namespace
  kvorum role grant monitoring read cluster          read the status and the metrics
  kvorum role grant administrators admin cluster     do everything
  kvorum role revoke shop keys order/

Each level includes the lower ones: read, write, admin. docs/guides/access.md lists what each level allows.";

#[derive(Subcommand, Debug)]
#[command(after_help = EXAMPLES)]
pub enum Command {
    /// List all roles and their permissions.
    List,
    /// Create a role without permissions.
    Create {
        /// The name: 1 to 64 letters, digits or characters from _-.:@.
        name: String,
    },
    /// Delete a role, and take it away from all users.
    Drop {
        /// The role.
        name: String,
    },
    /// Give a role a permission, or change the level of one of its permissions.
    Grant {
        /// The role.
        name: String,
        /// What the role may do.
        #[arg(value_parser = PossibleValuesParser::new(AccessLevel::ALL.map(AccessLevel::name)))]
        level: String,
        #[command(flatten)]
        target: TargetArgs,
    },
    /// Take a permission away from a role.
    Revoke {
        /// The role.
        name: String,
        #[command(flatten)]
        target: TargetArgs,
    },
}

#[derive(clap::Args, Debug)]
pub struct TargetArgs {
    /// The kind of objects.
    #[arg(value_parser = PossibleValuesParser::new(GrantScope::ALL.map(GrantScope::name)))]
    scope: String,
    /// A key prefix, a range (KEY, START..END or START..), or a name that may end with *. Omit it for the scopes backup and cluster.
    target: Option<String>,
}

impl TargetArgs {
    fn grant(self, context: &CliContext, level: String) -> Result<v1::Grant> {
        let target = match (self.scope.parse()?, self.target) {
            // A forgotten prefix must not give access to all keys.
            (GrantScope::Keys, None) => {
                return Err(Error::invalid(
                    "the key prefix is missing: give one, or an empty one for all keys",
                ));
            }
            (GrantScope::Keys, Some(prefix)) if !context.hex && prefix.ends_with('*') => {
                return Err(Error::invalid(format!(
                    "{prefix:?} is a key prefix, so it needs no wildcard: omit the *. If the keys really contain a *, use --hex"
                )));
            }
            (GrantScope::Keys | GrantScope::Tuple, Some(prefix)) => {
                return prefix_grant(context, level, self.scope, &prefix);
            }
            (GrantScope::Range | GrantScope::WriteOnlyRange, Some(text)) => {
                match tuple_range(&text)? {
                    Some(range) => Grant::range_target(&range).to_vec(),
                    None => text.into_bytes(),
                }
            }
            (_, target) => target.unwrap_or_default().into_bytes(),
        };
        Ok(v1::Grant {
            level,
            scope: self.scope,
            target: target.into(),
        })
    }
}

/// Returns the grant for a key prefix. If the prefix is written as a tuple, the grant gets the scope for tuples.
fn prefix_grant(
    context: &CliContext,
    level: String,
    scope: String,
    prefix: &str,
) -> Result<v1::Grant> {
    let prefix = crate::input::prefix(prefix.as_ref(), context.hex)?;
    let scope = if prefix.is_tuple {
        GrantScope::Tuple.name().to_owned()
    } else {
        scope
    };
    Ok(v1::Grant {
        level,
        scope,
        target: prefix.bytes,
    })
}

/// Parses `KEY`, `START..END`, `START..` or `..END`, if the keys are tuples.
fn tuple_range(text: &str) -> Result<Option<KeyRange>> {
    // The strings in a tuple can contain dots, too, so try each `..` as the separator.
    for (position, _) in text.match_indices("..") {
        if let Some(range) = range_between(&text[..position], &text[position + 2..]) {
            return Ok(Some(range));
        }
    }
    Ok(tuple::parse(text)?.map(KeyRange::single))
}

/// Returns `None` unless each bound is a tuple or is empty.
fn range_between(start: &str, end: &str) -> Option<KeyRange> {
    let parse = |text: &str| tuple::parse(text).ok().flatten();
    let mut range = KeyRange::all();
    if !start.is_empty() {
        range.start = parse(start)?;
    }
    if !end.is_empty() {
        range.end = Some(parse(end)?);
    }
    Some(range)
}

/// Parses `LEVEL:SCOPE` or `LEVEL:SCOPE:TARGET`.
pub fn parse_grant(context: &CliContext, text: &str) -> Result<v1::Grant> {
    let mut parts = text.splitn(3, ':').map(str::to_owned);
    let (Some(level), Some(scope)) = (parts.next(), parts.next()) else {
        return Err(Error::invalid(format!(
            "invalid grant {text:?}: expected LEVEL:SCOPE[:TARGET], such as write:keys:order/"
        )));
    };
    TargetArgs {
        scope,
        target: parts.next(),
    }
    .grant(context, level)
}

pub async fn run(context: &CliContext, command: Command) -> Result<Exit, CliError> {
    match command {
        Command::List => list(context).await,
        Command::Create { name } => {
            let done = format!("created role {name}");
            super::change(context, name, What::CreateRole(true), done).await
        }
        Command::Drop { name } => {
            let done = format!("dropped role {name}");
            super::change(context, name, What::DropRole(true), done).await
        }
        Command::Grant {
            name,
            level,
            target,
        } => {
            let grant = target.grant(context, level)?;
            let done = format!("granted to role {name}: {}", grant_text(context, &grant));
            super::change(context, name, What::Grant(grant), done).await
        }
        Command::Revoke { name, target } => {
            // The scope and the target identify the permission.
            let no_level = String::new();
            let grant = target.grant(context, no_level)?;
            let done = format!("revoked from role {name}:{}", grant_text(context, &grant));
            super::change(context, name, What::Revoke(grant), done).await
        }
    }
}

async fn list(context: &CliContext) -> Result<Exit, CliError> {
    let mut table = output::table(&["ROLE", "PERMISSION"]);
    let mut objects = Vec::new();
    for role in super::list(context).await?.roles {
        if role.grants.is_empty() {
            table.add_row([role.name.as_str(), "-"]);
        }
        for grant in &role.grants {
            table.add_row([&role.name, &grant_text(context, grant)]);
        }
        objects.push(
            json!({ "name": role.name, "grants": super::grants_json(context, &role.grants) }),
        );
    }
    context.finish(table.trim_fmt(), json!({ "roles": objects }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bounds_of_a_range_can_be_tuples() {
        let low = tuple::pack("a..b");
        let high = tuple::pack(("c", 1));
        for (text, range) in [
            (
                r#"("a..b")..("c", 1)"#,
                Some(KeyRange::new(low.clone(), Some(high.clone()))),
            ),
            (r#"("a..b").."#, Some(KeyRange::new(low.clone(), None))),
            (r#"..("c", 1)"#, Some(KeyRange::new("", Some(high)))),
            (r#"("a..b")"#, Some(KeyRange::single(low))),
            ("a..m", None),
        ] {
            assert_eq!(tuple_range(text), Ok(range), "{text}");
        }
        assert!(tuple_range(r#"("a")..m"#).is_err());
    }
}
