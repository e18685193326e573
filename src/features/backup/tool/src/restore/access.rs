//! Keeps a restore from giving anyone access that they didn't have in the backup's cluster.

use super::RunningRestore;
use super::system::decode_users;
use crate::target::read_value;
use kvorum_access::AccessRules;
use kvorum_definitions::records::USES_TLS;
use kvorum_types::codec::keyspace;
use kvorum_types::{Error, ErrorKind, Result, Timestamp};

impl RunningRestore<'_> {
    /// Returns the users and roles at the restored timestamp.
    fn restored_rules(&self) -> Result<AccessRules> {
        let row = self.system.records.get(keyspace::ACCESS_RULES);
        decode_users(row.and_then(|row| row.value.as_deref()))
    }

    /// Fails if the backup's cluster has checked users, but the target doesn't.
    pub(super) async fn check_tls(&self) -> Result<()> {
        // The backup's own cluster can have lost TLS only through `kvorum cluster disable-tls`.
        if self.state.cluster_id == self.state.target_id {
            return Ok(());
        }
        let source = if self.system.descriptive.contains_key(USES_TLS) {
            "the backup is of a cluster with TLS"
        } else if !self.plan.last.has_descriptive_records()
            && !self.restored_rules()?.users.is_empty()
        {
            "the backup has users"
        } else {
            return Ok(());
        };

        let target = match read_value(self.writer.client, &USES_TLS.into(), Timestamp::ZERO).await {
            Ok(Some(_)) => return Ok(()),
            Ok(None) => "this cluster has no TLS",
            Err(error) if error.kind == ErrorKind::Invalid => {
                "this cluster's release doesn't report whether it has TLS"
            }
            Err(error) => return Err(error),
        };
        Err(Error::denied(format!(
            "{source}, but {target}. Without TLS, it would check no users, and every client could read and change the \
             restored data. Nothing was written: start the nodes with --tls-ca, --tls-cert and --tls-key. To give up TLS \
             and users, add --allow-without-tls"
        )))
    }
}
