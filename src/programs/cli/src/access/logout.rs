//! `kvorum logout`: revoke a token.

use serde_json::json;

use crate::admin;
use kvorum_command::context::CliContext;
use kvorum_command::exit::{CliError, Exit};
use kvorum_command::settings::variable;
use kvorum_protocol::v1;
use kvorum_types::Error;

const EXAMPLES: &str = "\
Examples:
  kvorum logout
  KVORUM_TOKEN=$(cat /etc/prometheus/kvorum-token) kvorum logout

Afterwards, no node accepts the token. The other tokens of its user stay valid: `kvorum user set-password` revokes \
them all.";

#[derive(clap::Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct Args {}

pub async fn run(context: &CliContext) -> Result<Exit, CliError> {
    if variable("KVORUM_TOKEN").is_none() {
        let message = "there is no token to revoke. Nothing was done: set KVORUM_TOKEN";
        return Err(Error::invalid(message).into());
    }

    // With a user, the dialer would log in, and the call would revoke that new token.
    let mut context = context.clone();
    context.user = None;
    let mut node = admin::try_in_turn(&context.endpoints, async |address| {
        super::connect(&context, address).await
    })
    .await?;
    admin::message(node.logout(v1::LogoutRequest {}).await)?;
    context.finish("revoked the token", json!({ "revoked": true }))
}
