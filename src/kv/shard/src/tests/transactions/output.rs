//! The commands of the golden scripts that print locks, records and the status of transactions.

use super::*;

impl TxnScript {
    pub(super) fn show_lock(&self, lock: &Lock) -> String {
        let Lock {
            txn,
            primary,
            prepare_ts,
            ..
        } = lock;
        format!(
            "locked by {} @{prepare_ts}, primary {}",
            self.name(*txn),
            show(primary)
        )
    }

    /// Formats an outcome, with the names of transactions instead of their ids.
    pub(super) fn show(&self, outcome: &Outcome) -> String {
        let mut shown = format!("{outcome:?}\n");
        for (name, txn) in &self.txns {
            shown = shown.replace(&format!("{:?}", txn.id), name);
        }
        shown
    }

    pub(super) fn locks(&self) -> ScriptResult<String> {
        let locks = self.engines.on_each(|engine| {
            let view = engine.view();
            lock::scan(view.as_ref(), &KeyRange::all(), Direction::Forward)
                .collect::<Result<Vec<_>>>()
        })?;
        let mut out = String::new();
        for held in locks {
            let kind = match &held.kind {
                LockKind::Deletion { .. } => format!("deleted {:?}", held.range()),
                LockKind::Read => "read".to_owned(),
                LockKind::Write { value: None, .. } => "removed".to_owned(),
                LockKind::Write {
                    value: Some(value), ..
                } => format!("written {}", show(value)),
                LockKind::Range { end: None } => "range to the end".to_owned(),
                LockKind::Range { end: Some(end) } => format!("range to {}", show(end)),
            };
            writeln!(
                out,
                "{} {kind}, {}",
                show(&held.key),
                self.show_lock(&held.clone().into_lock())
            )?;
        }
        Ok(out)
    }

    pub(super) fn records(&self) -> ScriptResult<String> {
        let rows = self.engines.on_each(|engine| {
            let view: Box<dyn View> = engine.view();
            let rows = view.scan(Family::Txn, &KeyRange::all(), Direction::Forward);
            rows.collect::<Result<Vec<_>>>()
        })?;
        let mut out = String::new();
        for (row, value) in rows {
            let (key, id) = record::parse_key(&row).ok_or("malformed")?;
            writeln!(
                out,
                "{} {} {:?}",
                show(&key),
                self.name(id),
                record::decode(&value)?
            )?;
        }
        Ok(out)
    }

    pub(super) fn status(&mut self, name: &str) -> ScriptResult<String> {
        let id = self.txn(name)?.id;
        let primary = self.txn(name)?.primary()?;
        let state = &self.states[self.shard_of(&primary)];
        let status: TxnStatus = self
            .engines
            .on_each(|engine| shard::txn_status(engine.view().as_ref(), state, &primary, id))?;
        Ok(format!("{status:?}\n"))
    }

    /// Runs `expired [before=N] [limit=N]`, which lists the locks that were acquired before the timestamp
    /// `before`.
    pub(super) fn expired(&self, args: &mut ArgumentConsumer<'_>) -> ScriptResult<String> {
        let before = testing::optional_ts(args, "before")?.unwrap_or(Timestamp::MAX);
        let limit = testing::optional(args, "limit")?.unwrap_or(usize::MAX);
        let mut out = String::new();
        for state in &self.states {
            let range = &state.descriptor.range;
            let locks = self.engines.on_each(|engine| {
                shard::expired_locks(engine.view().as_ref(), range, before, limit, |_| false)
            })?;
            for lock in locks {
                writeln!(out, "{} {}", show(&lock.key), self.show_lock(&lock))?;
            }
        }
        Ok(out)
    }
}
