//! Takes the keys of a restore offline in one shard, and brings them online again. `kvorum_shard` describes the protocol.

use tokio::time::Instant;

use super::{MAX_DIVIDED_BOUNDS_BYTES, accessible_ranges, not_in_backups};
use kvorum_member::internal_rows::InternalRows;
use kvorum_protocol::{convert, v1, validate};
use kvorum_replica::replica::read_timestamp;
use kvorum_types::codec::keyspace;
use kvorum_types::{
    ConstraintStage, Error, ErrorKind, KeyRange, Operation, Outcome, RangeAccess, Refusal,
    RequestId, RestoreStage, Result, Timestamp, WriteConstraint,
};

/// The key of a restore's record ends with the checksum of its prefix.
const MAX_RECORD_KEY_BYTES: usize = 128;

/// Sets the access to the keys that a range has in its first shard. The reply has the start of the remaining keys.
///
/// # Errors
///
/// `Invalid` if restores don't use the range. `TooOld` if the request is outdated. `Unavailable` if the keys go offline
/// while an earlier transaction can still write them; the access is then set nevertheless.
pub async fn set_access(
    rows: &InternalRows,
    request: v1::RestoreAccess,
    deadline: Instant,
) -> Result<v1::BackupReply> {
    let (constraint, stage) = validate_request(request)?;
    let keys = constraint.range.clone();
    let replica = rows.containing(&keys.start)?;
    read_timestamp(&replica.context.timestamps, stage.epoch).await?;

    // The command is idempotent, so its id is irrelevant.
    let id = RequestId {
        seen_ts: stage.epoch,
        unique: kvorum_platform::random(),
    };
    let operation = Operation::SetConstraint(Box::new(constraint));
    match replica.execute(id, &operation, deadline).await? {
        Outcome::ConstraintSet {
            has_earlier_locks: true,
            ..
        } if stage.access == RangeAccess::Offline => Err(Error::unavailable(
            "a transaction that has locked keys of the restore has not ended yet: retry",
        )),
        Outcome::ConstraintSet { range, .. } if range.contains(&keys.start) => {
            Ok(v1::BackupReply {
                next: range.end.filter(|end| keys.contains(end)),
                ..Default::default()
            })
        }
        Outcome::Refused(Refusal::TooOld { .. }) => Err(Error::new(
            ErrorKind::TooOld,
            "the request is outdated, and has changed nothing: write the restore's record, and send its new timestamp",
        )),
        Outcome::Refused(Refusal::TooManyConstraints) => Err(Error::invalid(
            "the shard has too many unfinished restores: finish or abandon some of them",
        )),
        Outcome::Refused(refusal) => Err(convert::refusal_to_error(&refusal)),
        // The shard was split in the meantime.
        _ => Err(replica.moved(None)),
    }
}

fn validate_request(request: v1::RestoreAccess) -> Result<(WriteConstraint, RestoreStage)> {
    let range = request.range.unwrap_or_default();
    let range = KeyRange::new(range.start, range.end);
    let records = KeyRange::prefix(keyspace::RESTORE_PROGRESS);

    // Without the users and the records of restores, nobody could bring the keys online again.
    let is_needed = range.contains(keyspace::ACCESS_RULES) || records.intersect(&range).is_some();
    let mut restored = accessible_ranges().chain([keyspace::derived_range()]);
    if range.is_empty() || is_needed || !restored.any(|restored| restored.covers(&range)) {
        return Err(not_in_backups(&range.start));
    }
    if !records.contains(&request.record) {
        return Err(not_in_backups(&request.record));
    }
    if range.size_bytes() > MAX_DIVIDED_BOUNDS_BYTES || request.record.len() > MAX_RECORD_KEY_BYTES
    {
        return Err(Error::invalid(format!(
            "the bounds of the range may have {MAX_DIVIDED_BOUNDS_BYTES} bytes, and the key of the record \
             {MAX_RECORD_KEY_BYTES}. Nothing was changed: use shorter keys"
        )));
    }

    let access = match (request.may_read, request.may_write) {
        (false, false) => RangeAccess::Offline,
        (true, false) => RangeAccess::ReadOnly,
        (true, true) => RangeAccess::Online,
        (false, true) => {
            return Err(Error::invalid(
                "may_write requires may_read. Nothing was changed",
            ));
        }
    };
    let stage = RestoreStage {
        access,
        epoch: validate::timestamp("epoch_ts", request.epoch_ts)?,
        offline_since: Timestamp::ZERO,
    };
    let constraint = WriteConstraint {
        rule: request.record,
        range,
        stage: ConstraintStage::Restore(stage),
    };
    Ok((constraint, stage))
}
