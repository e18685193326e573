//! `kvorum cluster shards`, `move`, `split`, `merge` and `rebalance`: show and change shards.

use std::ffi::OsString;
use std::time::Instant;

use itertools::Itertools;
use serde_json::{Value, json};

use super::bounds;
use crate::cluster::copies;
use crate::cluster::placement::{change, get, print_steps, step_json, step_text};
use crate::input;
use crate::tuning::{IDLE_POLLS, PLACEMENT_POLL_INTERVAL, STUCK_TIMEOUT};
use kvorum_client::ShardInfo;
use kvorum_command::context::CliContext;
use kvorum_command::exit::{CliError, Exit};
use kvorum_command::objects::{self, ObjectExt};
use kvorum_command::output::{self, OutputFormat, Text, cells, or_dash, print_line};
use kvorum_command::progress;
use kvorum_protocol::convert;
use kvorum_protocol::v1::change_placement_request::What;
use kvorum_protocol::v1::{
    GetPlacementReply, MergeShard, MoveReplica, PlacedShard, PlacementStep, Rebalance, SplitShard,
};
use kvorum_types::codec::keyspace::{user_key, user_range};
use kvorum_types::{Error, ErrorKind, KeyRange, Result};

const LIST_EXAMPLES: &str = "\
Examples:
  kvorum cluster shards
  kvorum cluster shards --key '(\"orders\", 42)'       the shard that contains this key

The keyspaces are system, user-keys, indexes and sagas, in this order. Your keys are all in user-keys. FROM is \
inclusive, and belongs to the first keyspace of a shard. TO is exclusive, and belongs to the last one.";

const MOVE_EXAMPLES: &str = "\
Examples:
  kvorum cluster move 7 --from 2 --to 4              move the replica of shard 7 from node 2 to node 4
  kvorum cluster move 7 --from 2 --to 4 --no-wait    only start the move";

const SPLIT_EXAMPLES: &str = "\
Examples:
  kvorum cluster split 1                 split shard 1 into two parts of about the same size
  kvorum cluster split 1 --at user/m     the new shard begins at the key user/m";

const MERGE_EXAMPLES: &str = "\
Examples:
  kvorum cluster merge 1                 merge shard 1 with the shard that contains the following keys
  kvorum cluster merge 1 --dry-run       only check whether this is possible

Both shards must have replicas on the same nodes. While they are merged, requests for keys of the second shard
wait for a moment.";

const REBALANCE_EXAMPLES: &str = "\
Examples:
  kvorum cluster rebalance               balance replicas and leaders, and wait until this is complete
  kvorum cluster rebalance --dry-run     show the first steps

The cluster also rebalances automatically. This command starts immediately, and works even if automatic changes are \
paused (`kvorum cluster settings --max-moves 0`).";

#[derive(clap::Args, Debug)]
#[command(after_help = LIST_EXAMPLES)]
pub struct ListArgs {
    /// Only the shard that contains this key. The key need not exist, but the result is only reliable if you may read it.
    #[arg(long, value_name = "KEY")]
    key: Option<OsString>,
}

#[derive(clap::Args, Debug)]
pub struct ChangeOptions {
    /// Only check whether this is possible, and show the next steps.
    #[arg(long)]
    dry_run: bool,
    /// Return as soon as the change has started, instead of waiting until it is complete.
    #[arg(long)]
    no_wait: bool,
}

#[derive(clap::Args, Debug)]
#[command(after_help = MOVE_EXAMPLES)]
pub struct MoveArgs {
    /// The ID of the shard. `kvorum cluster shards` lists all shards.
    shard: u64,
    /// The node whose replica is removed.
    #[arg(long, value_name = "NODE")]
    from: u64,
    /// The node that receives a replica.
    #[arg(long, value_name = "NODE")]
    to: u64,
    #[command(flatten)]
    options: ChangeOptions,
}

#[derive(clap::Args, Debug)]
#[command(after_help = SPLIT_EXAMPLES)]
pub struct SplitArgs {
    /// The ID of the shard. `kvorum cluster shards` lists all shards.
    shard: u64,
    /// The first key of the new shard. By default, both shards get about the same amount of data.
    #[arg(long = "at", value_name = "KEY")]
    key: Option<OsString>,
    #[command(flatten)]
    options: ChangeOptions,
}

#[derive(clap::Args, Debug)]
#[command(after_help = MERGE_EXAMPLES)]
pub struct MergeArgs {
    /// The ID of the first of the two shards. `kvorum cluster shards` lists all shards.
    shard: u64,
    #[command(flatten)]
    options: ChangeOptions,
}

#[derive(clap::Args, Debug)]
#[command(after_help = REBALANCE_EXAMPLES)]
pub struct RebalanceArgs {
    /// Show the first steps without changing anything.
    #[arg(long)]
    dry_run: bool,
}

pub async fn list(context: &CliContext, args: ListArgs) -> Result<Exit, CliError> {
    let key = args
        .key
        .map(|key| input::key(&key, context.hex))
        .transpose()?;
    let mut placement = get(context).await?;
    if let Some(key) = key {
        let internal = user_key(&key);
        placement
            .shards
            .retain(|shard| range_of(shard).contains(&internal));
        if placement.shards.is_empty() {
            return Err(Error::unavailable(format!(
                "no shard reports the key {}, because a split or merge is in progress: try again",
                output::key(&key, context.hex)
            ))
            .into());
        }
    }

    if context.output == OutputFormat::Json {
        for shard in &placement.shards {
            print_line(shard_json(shard, &placement, context.hex))?;
        }
        return Ok(Exit::Success);
    }

    let mut table = output::table(&[
        "SHARD",
        "FROM",
        "TO",
        "KEYSPACE",
        "LEADER",
        "REPLICAS",
        "SIZE",
        "REQUESTS/S",
        "STATE",
    ]);
    for shard in &placement.shards {
        let voters = shard.voters.iter().map(u64::to_string);
        let learners = shard.learners.iter().map(|node| format!("+{node}"));
        let replicas = voters.chain(learners).join(",");
        let state = state_text(shard, &placement);
        let [from, to, keyspace, leader] =
            bounds::shard_cells(&range_of(shard), shard.leader, context.hex);
        let size = output::mebibytes(shard.size_bytes);
        let rate = or_dash(shard.requests_per_s);
        table.add_row(cells![
            shard.id, from, to, keyspace, leader, replicas, size, rate, state
        ]);
    }
    print_line(table)?;
    Ok(Exit::Success)
}

/// Returns the internal keys of a shard.
fn range_of(shard: &PlacedShard) -> KeyRange {
    KeyRange::new(shard.start.clone(), shard.end.clone())
}

fn state_text(shard: &PlacedShard, placement: &GetPlacementReply) -> String {
    let running = copies::of_shard(placement, shard.id);
    if !running.is_empty() {
        running.into_iter().map(copies::text).join("; ")
    } else if placement.moving.contains(&shard.id) {
        "changing".to_owned()
    } else if shard.leader == 0 {
        "no leader".to_owned()
    } else if !shard.last_error.is_empty() {
        format!("last change failed: {}", shard.last_error)
    } else {
        "ok".to_owned()
    }
}

fn shard_json(shard: &PlacedShard, placement: &GetPlacementReply, hex: bool) -> Value {
    let range = range_of(shard);
    let user_keys = range.intersect(&user_range(&KeyRange::all()));
    let keys = user_keys.map(|keys| objects::range(&convert::user_range_of(&keys), hex));
    let is_changing = placement.moving.contains(&shard.id);
    let running: Vec<Value> = copies::of_shard(placement, shard.id)
        .into_iter()
        .map(copies::to_json)
        .collect();
    json!({
        "id": shard.id, "start_hex": hex::encode(&shard.start), "end_hex": shard.end.as_deref().map(hex::encode),
        "leader": (shard.leader != 0).then_some(shard.leader), "replicas": shard.voters, "learners": shard.learners,
        "size_bytes": shard.size_bytes, "requests_per_s": shard.requests_per_s, "changing": is_changing,
        "last_error": (!shard.last_error.is_empty()).then_some(&shard.last_error), "copies": running,
    })
    .with("keyspace", ShardInfo::keyspace_of(&range))
    .with("keys", keys)
}

pub async fn move_replica(context: &CliContext, args: MoveArgs) -> Result<Exit, CliError> {
    let MoveArgs {
        shard,
        from,
        to,
        options,
    } = args;
    let what = What::MoveReplica(MoveReplica { shard, from, to });
    change_shard(
        context,
        shard,
        what,
        &options,
        ShardGoal::Moved { from, to },
    )
    .await
}

pub async fn split(context: &CliContext, args: SplitArgs) -> Result<Exit, CliError> {
    let at = args
        .key
        .map(|key| input::key(&key, context.hex))
        .transpose()?;
    let what = What::SplitShard(SplitShard {
        shard: args.shard,
        at,
    });
    change_shard(context, args.shard, what, &args.options, ShardGoal::Split).await
}

pub async fn merge(context: &CliContext, args: MergeArgs) -> Result<Exit, CliError> {
    let what = What::MergeShard(MergeShard { shard: args.shard });
    change_shard(context, args.shard, what, &args.options, ShardGoal::Merged).await
}

/// The result of a change of one shard, for which a command waits.
#[derive(Clone, Copy)]
enum ShardGoal {
    /// The shard has a voter on the node `to`, and none on the node `from`.
    Moved { from: u64, to: u64 },
    /// A new shard with a leader begins where the shard ends.
    Split,
    /// The shard has absorbed its right neighbour.
    Merged,
}

impl ShardGoal {
    /// Compares the shard `id` as it was `before` the change with its state in `placement`.
    ///
    /// The placeholders for hidden boundaries differ between reports, so only ids are compared across them.
    fn is_reached(
        self,
        id: u64,
        before: &GetPlacementReply,
        placement: &GetPlacementReply,
    ) -> bool {
        let Some([shard, following @ ..]) = shards_from(placement, id) else {
            return false;
        };
        let next = following.first();
        let has_no_gap = shard.end.as_ref() == next.map(|next| &next.start);
        match self {
            Self::Moved { from, to } => shard.voters.contains(&to) && !shard.voters.contains(&from),
            Self::Split => {
                let is_new = |next: &PlacedShard| shards_from(before, next.id).is_none();
                has_no_gap && next.is_some_and(|next| is_new(next) && next.leader != 0)
            }
            Self::Merged => {
                let Some([_, neighbour, ..]) = shards_from(before, id) else {
                    return false;
                };
                has_no_gap && shards_from(placement, neighbour.id).is_none()
            }
        }
    }
}

/// Returns the shard `id`, followed by all shards with higher keys.
fn shards_from(placement: &GetPlacementReply, id: u64) -> Option<&[PlacedShard]> {
    let position = placement.shards.iter().position(|shard| shard.id == id)?;
    Some(&placement.shards[position..])
}

/// Starts a change of the shard `id`, and waits until it has reached `goal`.
async fn change_shard(
    context: &CliContext,
    id: u64,
    what: What,
    options: &ChangeOptions,
    goal: ShardGoal,
) -> Result<Exit, CliError> {
    let before = get(context).await?;
    let next = change(context, what, options.dry_run).await?;
    if options.dry_run || options.no_wait {
        return print_steps(context, &next, options.dry_run);
    }
    let (Some(_), Some(step)) = (shards_from(&before, id), next.first()) else {
        return print_steps(context, &next, options.dry_run);
    };

    wait(context, step, |placement| {
        goal.is_reached(id, &before, placement)
    })
    .await?;
    let text = format!("done: shard {}: {}", step.shard, step.action);
    context.finish(text, json!({ "done": [step_json(step)] }))
}

/// Waits until `is_complete` has returned true, and the shard accepts another change.
///
/// # Errors
///
/// `Unavailable` if the step has ended without this result. `Undetermined` if the state of the shard is unknown
/// for [`STUCK_TIMEOUT`].
async fn wait(
    context: &CliContext,
    step: &PlacementStep,
    is_complete: impl Fn(&GetPlacementReply) -> bool,
) -> Result<()> {
    let what = format!("shard {}: {}", step.shard, step.action);
    let spinner = progress::spinner(what.clone());
    // The placement driver may change the shard again right afterwards, so remember a success.
    let mut was_complete = false;
    let mut idle_polls = 0;
    let mut last_seen = Instant::now();
    while last_seen.elapsed() < STUCK_TIMEOUT {
        // After an error, try again, because the leader of the system shard may be changing.
        if let Ok(placement) = get(context).await {
            let copies = copies::lines(copies::of_shard(&placement, step.shard));
            progress::set_message(&spinner, Text::from(&what).and(copies));
            let is_moving = placement.moving.contains(&step.shard);
            was_complete |= is_complete(&placement);
            if was_complete && !is_moving {
                return Ok(());
            }
            if let Some(shard) = shard_with_known_state(&placement, step.shard) {
                last_seen = Instant::now();
                idle_polls = if is_moving { 0 } else { idle_polls + 1 };
                if idle_polls == IDLE_POLLS {
                    return Err(failure(&what, shard));
                }
            }
        }
        spinner.tick();
        tokio::time::sleep(PLACEMENT_POLL_INTERVAL).await;
    }
    let message = format!(
        "{what}: the change has started, but a shard has had no known leader for {} s. `kvorum cluster shards` \
         shows whether the change is complete",
        STUCK_TIMEOUT.as_secs()
    );
    Err(Error::new(ErrorKind::Undetermined, message))
}

/// Returns the shard `id` if the report shows whether its change is still running, has failed, or has ended.
///
/// Returns `None` if the shard is missing or has no leader, or if it may be waiting for the leader of a shard that was
/// split off. [`wait`] doesn't count such a poll towards [`IDLE_POLLS`], so that an election is not taken for a failure.
fn shard_with_known_state(placement: &GetPlacementReply, id: u64) -> Option<&PlacedShard> {
    let (shard, following) = shards_from(placement, id)?.split_first()?;
    if shard.leader == 0 {
        return None;
    }
    if placement.moving.contains(&id) || !shard.last_error.is_empty() {
        return Some(shard);
    }

    // After a split, the next shard is the new one. It may still be electing its leader.
    match following.first() {
        Some(next) if next.leader == 0 => None,
        _ => Some(shard),
    }
}

fn failure(what: &str, shard: &PlacedShard) -> Error {
    let why = if shard.last_error.is_empty() {
        "the change was interrupted"
    } else {
        &shard.last_error
    };
    Error::unavailable(format!(
        "{what}: not completed ({why}). No data is lost. Check `kvorum cluster shards`, and repeat the command if \
         necessary"
    ))
}

pub async fn rebalance(context: &CliContext, args: RebalanceArgs) -> Result<Exit, CliError> {
    let start_steps = || change(context, What::Rebalance(Rebalance {}), args.dry_run);
    let mut next = start_steps().await?;
    if args.dry_run {
        return print_steps(context, &next, true);
    }
    // Keep requesting steps until the cluster has been idle for several polls.
    let spinner = progress::spinner("balancing".to_owned());
    let mut steps: Vec<PlacementStep> = Vec::new();
    let mut idle_polls = 0;
    let mut last_reply = Instant::now();
    let placement = loop {
        for step in next.drain(..) {
            if context.output == OutputFormat::Text {
                spinner.suspend(|| print_line(step_text(&step)))?;
            }
            steps.push(step);
        }
        tokio::time::sleep(PLACEMENT_POLL_INTERVAL).await;
        let poll = async { Ok::<_, Error>((get(context).await?, start_steps().await?)) };
        let (placement, more) = match poll.await {
            Ok(replies) => replies,
            // The leader of the system shard may be changing, so try again.
            Err(_) if last_reply.elapsed() < STUCK_TIMEOUT => {
                idle_polls = 0;
                continue;
            }
            Err(error) => return Err(error.into()),
        };
        check_steps(&placement, &steps)?;

        let is_idle = more.is_empty()
            && placement.moving.is_empty()
            && !placement.shards.iter().any(|shard| shard.paused);
        idle_polls = if is_idle { idle_polls + 1 } else { 0 };
        if idle_polls == IDLE_POLLS {
            break placement;
        }

        let counts = format!(
            "{} steps started, {} shards changing",
            steps.len(),
            placement.moving.len()
        );
        progress::set_message(
            &spinner,
            Text::from(counts).and(copies::lines(&placement.copies)),
        );
        next = more;
        last_reply = Instant::now();
    };
    drop(spinner);
    if let Some(PlacedShard { id, .. }) = placement.shards.iter().find(|shard| shard.leader == 0) {
        let message = format!(
            "shard {id} has no leader, so it was not balanced: check `kvorum status`, and repeat the command"
        );
        return Err(Error::unavailable(message).into());
    }
    let json = json!({ "done": steps.iter().map(step_json).collect::<Vec<_>>() });
    context.finish("done: nothing is left to move", json)
}

/// Checks that none of the steps has failed.
fn check_steps(placement: &GetPlacementReply, steps: &[PlacementStep]) -> Result<()> {
    let was_changed = |id| steps.iter().any(|step| step.shard == id);
    let has_failed = |shard: &&PlacedShard| !shard.last_error.is_empty() && was_changed(shard.id);
    match placement.shards.iter().find(has_failed) {
        Some(shard) => Err(failure(&format!("balancing shard {}", shard.id), shard)),
        None => Ok(()),
    }
}
