//! The commands of the golden scripts that change shards outside transactions.

use super::*;

impl TxnScript {
    /// Runs `shards KEY...`, which separates the shards at these keys. It must come first.
    pub(super) fn split(&mut self, args: &mut ArgumentConsumer<'_>) {
        let mut start = Bytes::new();
        self.states.clear();
        loop {
            let end = args.next_pos().map(bytes);
            let mut state = new_state();
            state.descriptor.id = ShardId(self.states.len() as u64);
            state.descriptor.range = KeyRange {
                start,
                end: end.clone(),
            };
            self.states.push(state);
            match end {
                Some(end) => start = end,
                None => return,
            }
        }
    }

    /// Runs a command that is not part of a transaction. The argument `id=SEEN.UNIQUE` sets its request id.
    /// By default, the command gets a new id.
    pub(super) fn plain(
        &mut self,
        name: &str,
        args: &mut ArgumentConsumer<'_>,
    ) -> ScriptResult<String> {
        let timestamp = self.tick(args)?;
        let id = args.take_key("id").map(testing::request_id).transpose()?;
        let operation = match name {
            "safepoint" => {
                let safe_point = testing::timestamp(args.next_pos().ok_or("no timestamp")?)?;
                Operation::AdvanceSafePoint {
                    safe_point,
                    truncated: safe_point,
                    is_urgent: false,
                }
            }
            "split" => {
                let at = bytes(args.next_pos().ok_or("no key")?);
                Operation::Split {
                    at,
                    child: ShardId(self.states.len() as u64),
                    by_operator: true,
                }
            }
            name => operation(name, args)?,
        };
        self.next_unique += 1;
        let new = RequestId {
            seen_ts: Timestamp(timestamp.0 - 1),
            unique: self.next_unique,
        };
        let id = id.unwrap_or(new);
        let shards = match operation.keys().first() {
            Some(key) => vec![self.shard_of(key)],
            None => (0..self.states.len()).collect(),
        };
        let mut out = String::new();
        for shard in shards {
            let outcome = self.apply(shard, ShardCommand::new(id, timestamp, operation.clone()))?;
            out += &self.show(&outcome);
        }
        Ok(out)
    }

    /// Runs `freeze KEY`, `unfreeze KEY` or `absorb KEY`. The key is the first key of the right one of two
    /// neighbouring shards, which is frozen, unfrozen or absorbed. `resend` repeats the last `absorb`.
    pub(super) fn merge(
        &mut self,
        step: &str,
        args: &mut ArgumentConsumer<'_>,
    ) -> ScriptResult<String> {
        let timestamp = self.tick(args)?;
        let key = bytes(args.next_pos().ok_or("no key")?);
        let right = self.shard_of(&key);
        let left = right.checked_sub(1).ok_or("this is the first shard")?;
        let (shard, operation) = match step {
            "freeze" => (
                right,
                Operation::Freeze {
                    into: self.states[left].descriptor.id,
                },
            ),
            "unfreeze" => {
                let frozen_at = self.states[right]
                    .frozen
                    .as_ref()
                    .map_or(Timestamp::ZERO, |frozen| frozen.at);
                (right, Operation::Unfreeze { frozen_at })
            }
            "absorb" => {
                self.last_absorbed = codec::encode_message(&self.states[right]).into();
                (
                    left,
                    Operation::Absorb {
                        state: self.last_absorbed.clone(),
                    },
                )
            }
            _ => (
                left,
                Operation::Absorb {
                    state: self.last_absorbed.clone(),
                },
            ),
        };
        self.next_unique += 1;
        let id = RequestId {
            seen_ts: timestamp.prev(),
            unique: self.next_unique,
        };
        let outcome = self.apply(shard, ShardCommand::new(id, timestamp, operation))?;
        Ok(self.show(&outcome))
    }

    /// Removes garbage, and checks that all checksums remain the same.
    pub(super) fn compact(&mut self) -> ScriptResult<String> {
        let sums = |shards: &Self| -> Vec<_> {
            let states = shards.states.iter();
            states
                .map(|state| {
                    shards
                        .engines
                        .on_each(|engine| shard::checksum_rows(engine.view().as_ref(), state))
                })
                .collect()
        };
        let before = sums(self);
        for state in &self.states {
            self.gc_watermarks
                .publish(state.descriptor.id, state.retention());
        }

        assert!(
            self.gc_watermarks.filter_for(Family::Lock).is_none(),
            "locks are never removed"
        );
        self.engines.on_each(|engine| engine.compact_all())?;
        assert_eq!(before, sums(self));
        Ok(String::new())
    }
}
