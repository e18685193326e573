//! `kvorum login`: exchange a password for a token.

use std::time::Duration;

use serde_json::json;

use crate::admin;
use kvorum_command::context::{CliContext, password_of};
use kvorum_command::exit::{CliError, Exit};
use kvorum_protocol::v1;
use kvorum_types::Error;

const EXAMPLES: &str = "\
Examples:
  export KVORUM_TOKEN=$(kvorum login ada)
  kvorum login prometheus --lifetime 30d > /etc/prometheus/kvorum-token

The password is read from KVORUM_PASSWORD, or from the terminal. The token is valid on all nodes until it expires, \
until `kvorum logout`, or until the user's password is changed. \
Other programs send it in the header `authorization: Bearer TOKEN`.";

#[derive(clap::Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// The user.
    #[arg(value_name = "USER")]
    name: String,
    /// How long the token is valid. The maximum is 30d.
    #[arg(long, value_name = "TIME", default_value = "1h", value_parser = kvorum_command::settings::duration)]
    lifetime: Duration,
}

pub async fn run(context: &CliContext, args: Args) -> Result<Exit, CliError> {
    let tls = context.tls.files()?;
    let tls = tls.ok_or_else(|| {
        Error::invalid("passwords are sent only over TLS: set --tls-ca or KVORUM_TLS_CA")
    })?;
    let context = &context.without_credentials(Some(tls));
    let lifetime_s = u32::try_from(args.lifetime.as_secs().max(1)).unwrap_or(u32::MAX);
    let request = v1::LoginRequest {
        password: password_of(&args.name)?,
        user: args.name,
        lifetime_s,
        renew_on_use: false,
    };
    let reply = admin::try_in_turn(&context.endpoints, async |address| {
        let reply = super::connect(context, address)
            .await?
            .login(request.clone())
            .await;
        admin::read_reply(context, address, reply).await
    })
    .await?;
    context.finish(
        &reply.token,
        json!({ "token": reply.token, "lifetime_s": reply.lifetime_s }),
    )
}
