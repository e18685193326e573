//! `kvorum user`, `kvorum role`, `kvorum login` and `kvorum logout`.

pub mod cert;
pub mod login;
pub mod logout;
pub mod role;
pub mod user;

use serde_json::{Value, json};

use crate::admin;
use kvorum_command::context::CliContext;
use kvorum_command::exit::{CliError, Exit};
use kvorum_command::objects::{ObjectExt, fields};
use kvorum_command::output;
use kvorum_protocol::v1;
use kvorum_protocol::v1::access_client::AccessClient;
use kvorum_protocol::v1::change_access_request::What;
use kvorum_routing::AuthenticatedChannel;
use kvorum_types::Result;

async fn connect(
    context: &CliContext,
    address: &str,
) -> Result<AccessClient<AuthenticatedChannel>> {
    Ok(AccessClient::new(
        context.dialer()?.connect(address, context.deadline).await?,
    ))
}

async fn list(context: &CliContext) -> Result<v1::ListAccessReply> {
    admin::try_each_for(context, context.deadline, async |address| {
        let reply = connect(context, address)
            .await?
            .list_access(v1::ListAccessRequest {})
            .await;
        admin::read_reply(context, address, reply).await
    })
    .await
}

/// Changes the user or role `name`, and prints `done`.
async fn change(
    context: &CliContext,
    name: String,
    what: What,
    done: String,
) -> Result<Exit, CliError> {
    // Reading the map first finds a working node, and checks --cluster-id.
    let mut node = admin::try_each(context, async |address| {
        admin::checked_map(context, address).await?;
        connect(context, address).await
    })
    .await?;
    let request = v1::ChangeAccessRequest {
        name,
        what: Some(what),
    };
    admin::message(node.change_access(request).await)?;
    if context.tls.tls_ca.is_none() {
        tracing::warn!(
            "the cluster doesn't use TLS, so it doesn't check users and roles yet: restart its nodes with --tls-ca, --tls-cert and --tls-key"
        );
    }
    context.finish(done, json!({ "changed": true }))
}

fn grant_text(context: &CliContext, grant: &v1::Grant) -> String {
    let target = match grant.scope.as_str() {
        "keys" if kvorum_types::tuple::display(&grant.target).is_some() => {
            output::key(&grant.target, context.hex)
        }
        "keys" => format!("\"{}\"", output::line_bytes(&grant.target, context.hex)),
        _ => output::line_bytes(&grant.target, false),
    };
    format!("{} {} {target}", grant.level, grant.scope)
        .trim_end()
        .to_owned()
}

fn grants_json(context: &CliContext, grants: &[v1::Grant]) -> Value {
    let object = |grant: &v1::Grant| {
        fields!(grant => level, scope).with_key(
            "target",
            &grant.target,
            context.hex && grant.scope == "keys",
        )
    };
    grants.iter().map(object).collect()
}
