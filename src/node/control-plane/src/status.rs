//! The status of a node's replicas, as shown by `kvorum status`.

use crate::maintenance::{gc, protected_history};
use crate::membership::{addresses, foreign_cluster, rebuild};
use crate::placement::redundancy;
use crate::replica_problems;
use kvorum_health::{Problem, ProblemKind, Severity};
use kvorum_member::Member;
use kvorum_member::measurements::now_unix_ms;
use kvorum_multiraft::{Group, Role};
use kvorum_protocol::{convert, v1};
use kvorum_replica::lock_report::{ListedLock, LockStatus};
use kvorum_replica::replica::Replica;
use kvorum_types::ShardDescriptor;
use kvorum_types::bugs::{self, Bug};

/// Whether a node that belongs to a cluster can serve requests.
pub fn is_serving(member: &Member) -> bool {
    problems(member)
        .iter()
        .all(|problem| problem.kind.severity() == Severity::Warning)
}

/// Returns all problems of a node that belongs to a cluster, worst first. This function doesn't block.
pub fn problems(member: &Member) -> Vec<Problem> {
    if bugs::on(Bug::AlwaysReady) {
        return Vec::new();
    }
    let mut problems = problems_of_replicas(member);
    problems.extend(kvorum_requests::backup::unfinished_restore(member));
    problems.extend(protected_history::problems(&member.protections));

    problems.extend(member.disk.problems(member.record.id, member.multiraft()));
    problems.extend(member.discarded_writes.lock().clone());
    problems.extend(addresses::problem(member.multiraft()));
    problems.extend(foreign_cluster::problem(member));
    problems.extend(member.clocks.problems());
    problems.sort_by_key(|problem| std::cmp::Reverse(problem.kind.severity()));
    problems
}

/// Returns the problems of the node's data: damage, an unfinished rebuild, replicas that can't serve, and missing
/// replicas. In a *rebuild*, a damaged node joins the cluster again, and its old replicas are replaced.
fn problems_of_replicas(member: &Member) -> Vec<Problem> {
    if member.is_removed() {
        let fix = if member.discarded_writes.lock().is_some() {
            "stop the node (`systemctl stop kvorum`), and keep its data directory until you have checked its discarded writes"
        } else {
            "stop the node (`systemctl stop kvorum`), and delete its data directory"
        };
        let removed = Problem::new(
            ProblemKind::NotMember,
            "the node was removed from its cluster",
            fix,
        );
        return vec![rebuild::reason_to_keep_data(member).unwrap_or(removed)];
    }
    let health = member.multiraft().health();
    let rebuild = member.rebuild.lock();
    let mut problems = Vec::new();
    if let Some(damage) = &health.damage {
        let problem = replica_problems::of_damage(member.record.id, damage);
        let problem = with_rebuild_obstacle(problem, rebuild.obstacle.as_deref());
        problems.push(problem);
    }

    let of_replicas = replica_problems::describe(&health);
    let lacks_quorum = of_replicas
        .iter()
        .any(|problem| problem.kind == ProblemKind::NoQuorum);

    // Report missing replicas only if the node is able to catch up. Without a quorum or with damaged data, it is not,
    // and those problems already show that the node is not ready.
    let can_catch_up = !lacks_quorum && health.damage.is_none();
    let missing_replicas = if can_catch_up {
        redundancy::problem(member)
    } else {
        None
    };

    if let Some(mut unfinished) = rebuild.unfinished.clone() {
        // A rebuild ends when the missing replicas exist, so the advice for them applies to the rebuild too.
        if let Some(problem) = &missing_replicas {
            unfinished.fix.clone_from(&problem.fix);
        }
        problems.push(unfinished);
    }
    problems.extend(of_replicas);
    problems.extend(missing_replicas);
    problems
}

/// Replaces the advice for a damaged node with `obstacle`, the reason why the cluster has refused to rebuild the node.
fn with_rebuild_obstacle(mut damage: Problem, obstacle: Option<&str>) -> Problem {
    // A forked node is never rebuilt, so it keeps its advice.
    if damage.kind != ProblemKind::Forked
        && let Some(obstacle) = obstacle
    {
        damage.fix = format!(
            "the node can't be rebuilt yet: {obstacle}. `kvorum status` shows the other nodes"
        );
    }
    damage
}

/// Returns the problem of a node that is stopping, or waits for its cluster.
pub fn not_member(is_stopping: bool) -> v1::NodeProblem {
    let problem = if is_stopping {
        let fix = "when it has stopped, run `systemctl start kvorum`";
        Problem::new(ProblemKind::NotMember, "the node is stopping", fix)
    } else {
        let fix = "run `kvorum cluster init` for a new cluster, or correct --join";
        Problem::new(
            ProblemKind::NotMember,
            "the node doesn't belong to a cluster yet",
            fix,
        )
    };
    convert::problem_to_proto(problem)
}

/// Adds the cluster id, the replicas and the state to the status of a node that belongs to a cluster.
pub fn add_member(member: &Member, status: &mut v1::GetStatusReply) {
    status.cluster_id = member.cluster.to_string();
    status.store_bytes += member.multiraft().log_bytes();
    let disk = member.disk.own().usage;
    status.disk_free_bytes = disk.map(|disk| disk.spare_bytes());
    status.disk_total_bytes = disk.map(|disk| disk.total_bytes);

    status.problems = problems(member)
        .into_iter()
        .map(convert::problem_to_proto)
        .collect();
    status.tolerated_failures = redundancy::tolerated_failures(member);
    status.safe_to_stop = redundancy::check_stop(member).map(|checked| checked.is_ok());
    status.backup_age_ms = backup_age_ms(member);
    status.rejects_requests = member.traffic.shows_overload(now_unix_ms());

    let serving = member.multiraft().serving_shards();
    for group in member.multiraft().groups() {
        let replica = member.replicas().of(group.id());
        status.replicas.push(replica_status(
            &group,
            replica.as_deref(),
            serving.contains(&group.id()),
        ));
    }

    let state = if member.is_removed() {
        "removed"
    } else if status.problems.iter().all(|problem| problem.is_warning) {
        "serving"
    } else {
        "not_ready"
    };
    status.state = state.to_string();
}

/// Returns the age of the data in the newest complete backup that this node knows of.
pub fn backup_age_ms(member: &Member) -> Option<u64> {
    let last = *member.last_backup.lock();
    last.map(|ts| gc::estimated_now(member).ms().saturating_sub(ts.ms()))
}

fn replica_status(group: &Group, replica: Option<&Replica>, serving: bool) -> v1::ReplicaStatus {
    let status = group.status();
    let state = group.state();
    let closed = replica.map_or(state.closed, Replica::closed_ts);
    // A new leader serves requests only after it has applied an entry of its own term. Until then, show
    // it as a candidate.
    let mut role = status.role;
    if role == Role::Leader && group.leadership().token().is_none() {
        role = Role::Candidate;
    }

    // A frozen shard has an empty range. Show the range of its rows instead.
    let shard = ShardDescriptor {
        range: state.stored_range().clone(),
        ..state.descriptor.clone()
    };
    let in_memory = replica.map(Replica::locks_in_memory).unwrap_or_default();
    let is_held = |lock: &&ListedLock| lock.status == LockStatus::Held;
    let held_locks = in_memory.iter().filter(is_held).count();
    v1::ReplicaStatus {
        held_locks: held_locks as u64,
        lock_waiters: (in_memory.len() - held_locks) as u64,
        shard: Some(convert::descriptor_to_proto(&shard)),
        role: role.name().to_string(),
        term: status.term,
        leader: status.leader.map_or(0, |leader| leader.0),
        last_log_index: status.last_log_index,
        applied_index: status.applied_index,
        first_log_index: status.first_log_index,
        closed_ts: closed.0,
        closed_age_ms: replica.and_then(|replica| replica.age_ms(closed)),
        locks: state.counts.locks,
        safe_point_ts: state.safe_point.0,
        checksum: state.checksum,
        fault: status.fault,
        hibernating: status.is_hibernating,
        serving,
    }
}
