//! `kvorum put`: write a value.

use std::ffi::OsString;

use serde_json::{Value, json};

use crate::input;
use kvorum_client::{Expiry, LeaseId, PutResult};
use kvorum_command::context::CliContext;
use kvorum_command::exit::{CliError, Exit};
use kvorum_command::objects::fields;
use kvorum_protocol::validate;

const EXAMPLES: &str = "\
Examples:
  kvorum put greeting hello
  kvorum put session/7 ada --ttl 30m           a key that expires
  kvorum put photo @photo.jpg                  the content of a file
  generate | kvorum put report -               standard input
  kvorum --hex put 00ff 0102                   binary data, in hexadecimal
  kvorum put contact @@ada                     the value `@ada`
  kvorum put -- -key value                     a key that begins with -";

#[derive(clap::Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// The key: 1 to 4,096 bytes.
    key: OsString,
    /// The value, at most 2 MiB; `-` reads standard input, `@FILE` reads a file, `@@TEXT` is the literal
    /// `@TEXT`.
    #[arg(allow_hyphen_values = true)]
    value: OsString,
    /// Delete the key when this lease ends. See `kvorum lease --help`.
    #[arg(long, value_name = "ID")]
    lease: Option<u64>,
    /// Delete the key after this time, from 1ms to 100 years. A later put replaces the time.
    #[arg(long, value_name = "TIME", value_parser = kvorum_command::settings::duration, conflicts_with = "lease")]
    ttl: Option<std::time::Duration>,
}

pub async fn run(context: &CliContext, args: Args) -> Result<Exit, CliError> {
    let key = input::key(&args.key, context.hex)?;
    let value = input::value(&args.value, context.hex)?;
    validate::value(&key, &value)?;
    let client = context.client().await?;
    if let Some(lease) = args.lease {
        let commit_ts = client.put_with_lease(key, value, LeaseId(lease)).await?;
        let text = format!("ok: lease {lease}, committed at {commit_ts}");
        return context.finish(text, json!({ "commit_ts": commit_ts.0, "lease": lease }));
    }
    let expiry = args.ttl.map_or(Expiry::Never, Expiry::from);
    let (text, json) = describe(&client.put_with_expiry(key, value, expiry).await?);
    context.finish(text, json)
}

pub fn describe(put: &PutResult) -> (String, Value) {
    let text = format!(
        "ok: version {}, committed at {}",
        put.version, put.commit_ts
    );
    (text, fields!(put => commit_ts, create_ts, version))
}
