//! The status of a node's replicas, as shown by `kvorum status`.

use super::member::Member;
use super::replica::Replica;
use kvorum_core::health::Problem;
use kvorum_raft::{Group, Role};
use kvorum_rpc::{convert, v1};
use kvorum_types::ShardDescriptor;

/// Whether a node that belongs to a cluster can serve requests: all of its replicas know their leaders.
pub fn is_serving(member: &Member) -> bool {
    !member.is_removed() && member.host().all_have_leaders()
}

/// Returns all problems of a node that belongs to a cluster, worst first. This function doesn't block.
pub fn problems(member: &Member) -> Vec<Problem> {
    let mut problems: Vec<Problem> = Vec::new();

    problems.sort_by_key(|problem| std::cmp::Reverse(problem.kind.impact()));
    problems
}

/// Adds the cluster id, the replicas and the state to the status of a node that belongs to a cluster.
pub fn add_member(member: &Member, status: v1::GetStatusReply) -> v1::GetStatusReply {
    let groups = member.host().groups();
    let replicas: Vec<v1::ReplicaStatus> = groups
        .iter()
        .map(|group| replica_status(group, member.replicas().of(group.id()).as_deref()))
        .collect();
    let have_leaders = replicas.iter().all(|replica| replica.leader != 0);
    let state = match have_leaders {
        _ if member.is_removed() => "removed",
        true => "serving",
        false => "starting",
    };
    let state = state.to_string();
    let problems = problems(member).into_iter().map(convert::problem_to_proto).collect();
    v1::GetStatusReply { cluster_id: member.cluster().to_string(), replicas, state, problems, ..status }
}

fn replica_status(group: &Group, reads: Option<&Replica>) -> v1::ReplicaStatus {
    let status = group.status();
    let state = group.state();
    let closed = reads.map_or(state.closed, Replica::closed_ts);
    let leads = group.leadership().token().is_some();
    // A frozen shard has an empty range. Show the range of its rows instead.
    let shard = ShardDescriptor { range: state.stored_range().clone(), ..state.descriptor.clone() };
    v1::ReplicaStatus {
        shard: Some(convert::descriptor_to_proto(&shard)),
        // A new leader serves requests only after it has applied an entry of its own term. Until then, show
        // it as a candidate.
        role: if status.role == Role::Leader && !leads { Role::Candidate } else { status.role }
            .name()
            .to_string(),
        term: status.term,
        leader: status.leader.map_or(0, |leader| leader.0),
        last_log_index: status.last_log_index,
        applied_index: status.applied_index,
        first_log_index: status.first_log_index,
        closed_ts: closed.0,
        closed_age_ms: reads.and_then(|reads| reads.age_ms(closed)),
        locks: state.counts.locks,
        safe_point_ts: state.safe_point.0,
        checksum: state.checksum,
        fault: status.fault,
        hibernating: status.is_hibernating,
    }
}
