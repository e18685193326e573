//! Alarms. Full disks and corrupt data raise alarms that end by themselves. Alarms from a client or from the quota
//! are stored, and block writes through etcd's API until they are deactivated.

use std::collections::BTreeSet;

use tonic::Status;

use crate::call::EtcdCall;
use crate::errors::{self, OrStatus, to_status};
use crate::node::MemberAlarm;
use crate::pb::alarm_request::AlarmAction;
use crate::pb::{self, AlarmType};
use crate::tuning::ALARM_DELAY;
use kvorum_gateway::CallRoute;
use kvorum_health::ProblemKind;
use kvorum_protocol::v1::GetStatusReply;
use kvorum_types::ErrorKind;

/// Returns the alarms that this node knows of. `status` is its own status.
pub async fn active(call: &EtcdCall, status: &GetStatusReply) -> BTreeSet<MemberAlarm> {
    let node = &*call.api.node;
    let mut alarms = call.api.alarms.get(node).await;
    for member in node.full_disks() {
        alarms.insert((member, i32::from(AlarmType::Nospace)));
    }

    let has_corrupt_data = status
        .problems
        .iter()
        .any(|problem| problem.kind == ProblemKind::CorruptData.name());
    if has_corrupt_data {
        alarms.insert((node.identity().member_id, AlarmType::Corrupt.into()));
    }
    alarms
}

pub fn name(kind: i32) -> &'static str {
    AlarmType::try_from(kind)
        .unwrap_or(AlarmType::None)
        .as_str_name()
}

pub async fn alarm(
    call: &EtcdCall,
    request: pb::AlarmRequest,
) -> Result<pb::AlarmResponse, Status> {
    // Unlike the node's copy of the alarms, this fails if they are unknown.
    let (record, now) = call.api.node.record().await.or_status()?;
    let mut alarms = BTreeSet::new();
    if request.action() == AlarmAction::Get {
        alarms = active(call, &call.admitted.node.status()).await;
        alarms.extend(record.alarms);
        // The type `None` selects all alarms.
        if request.alarm() != AlarmType::None {
            alarms.retain(|(_, kind)| *kind == request.alarm);
        }
    } else if let Some(changed) = change(call, &request, &record.alarms).await? {
        alarms.insert(changed);
    }

    let alarms = alarms
        .into_iter()
        .map(|(member_id, alarm)| pb::AlarmMember { member_id, alarm })
        .collect();
    Ok(pb::AlarmResponse {
        header: call.header(now),
        alarms,
    })
}

/// Activates or deactivates an alarm. Returns `None` if there is no such alarm.
async fn change(
    call: &EtcdCall,
    request: &pb::AlarmRequest,
    stored: &BTreeSet<MemberAlarm>,
) -> Result<Option<MemberAlarm>, Status> {
    call.check(&|user| {
        CallRoute::WRITE_CLUSTER
            .rule
            .check(&call.admitted.caller.principal, user)
    })
    .await?;

    let alarm = (request.member_id, request.alarm);
    let activates = request.action() == AlarmAction::Activate;
    if request.alarm() == AlarmType::None {
        return Ok(None);
    }
    if !activates && !stored.contains(&alarm) {
        return Ok(None);
    }

    let target = format!(
        "{} {} {}",
        request.action().as_str_name(),
        name(request.alarm),
        request.member_id
    );
    let changed = call
        .admitted
        .audited(
            ("etcd.alarm", &target),
            call.api.node.set_alarm(alarm, activates),
        )
        .await;
    changed.map_err(|error| match error.kind {
        ErrorKind::Invalid => to_status(error),
        // The change may have been stored.
        _ => errors::with_details(errors::timed_out(), &error.message),
    })?;

    // Wait until the copies of the alarms on all nodes have expired.
    tokio::time::sleep(ALARM_DELAY).await;
    Ok(Some(alarm))
}
