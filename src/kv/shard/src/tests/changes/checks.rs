//! Compares the pages and rows of the changelog with the model.

use super::*;

impl ChangelogModel {
    /// Checks that the spans of each shard have the same rows as a search of the whole store.
    pub(super) fn check_spans(&self) {
        let view = self.engine.view();
        for state in self.others.iter().chain([&self.state]) {
            for family in kvorum_rows::shard_history::FAMILIES {
                let keys = |parts: Vec<ShardRows>| -> Vec<Bytes> {
                    parts
                        .iter()
                        .flat_map(|part| part.scan(&*view))
                        .map(|row| row.expect("reads").0)
                        .collect()
                };
                let spans = state.spans();
                let watermark = state.gc_watermark();
                let mut expected = keys(vec![ShardRows::new(family, state.stored_range())]);
                assert_eq!(
                    keys(spans.all_rows(&*view, family).expect("reads")),
                    expected
                );
                expected.retain(|key| !shard::may_drop(family, key, &[], watermark.of(family)));
                assert_eq!(
                    keys(spans.needed_rows(&*view, family, watermark).expect("reads")),
                    expected
                );
            }
        }
    }

    pub(super) fn check(&self, range: &KeyRange, back: u64, max_rows: usize, max_bytes: usize) {
        let Some(range) = &self.state.descriptor.range.intersect(range) else {
            return;
        };

        let newest = self
            .committed
            .keys()
            .last()
            .copied()
            .unwrap_or(self.state.closed);
        let begin = Timestamp(newest.0.saturating_sub(back)).max(self.state.truncated);
        let mut after = begin;
        let mut found = Vec::new();
        let view = self.engine.view();
        loop {
            let request = ChangesRequest {
                ranges: vec![range.clone()],
                after,
                up_to: self.state.closed,
                before_images: true,
                max_bytes,
                max_rows,
                max_before_bytes: 1000,
            };
            let page = self.page(view.as_ref(), &request);
            let newest = page.transactions.last().map(|changes| changes.commit_ts);
            assert!(page.through >= after && newest.is_none_or(|newest| newest <= page.through));
            found.extend(page.transactions);
            let is_last = page.through == after;
            after = page.through;
            if is_last || after >= self.resolved_in(range).max(begin) {
                break;
            }
        }

        self.check_earlier(range, begin);
        let reached = self.resolved_in(range).max(begin);
        assert_eq!(
            after, reached,
            "the pages end before the oldest lock on the keys"
        );
        assert_eq!(found, self.expected(range, begin, reached));
    }

    /// Reads the changelog with lock counts and a closed timestamp that were read some time before. They were
    /// saved by [`ChangelogStep::SaveCounts`].
    fn check_earlier(&self, range: &KeyRange, begin: Timestamp) {
        let (counts, closed) = self.earlier;
        if begin > closed {
            return;
        }

        let request = ChangesRequest {
            ranges: vec![range.clone()],
            after: begin,
            up_to: closed,
            before_images: true,
            max_bytes: usize::MAX,
            max_rows: usize::MAX,
            max_before_bytes: 1000,
        };
        let view = self.engine.view();
        let state = ShardState {
            counts,
            ..self.state.clone()
        };
        let plan = ChangesPagePlan::new(view.as_ref(), &state, &request).expect("reads");
        let page = plan.read_values(view.as_ref(), &request).expect("reads");
        let reached = self.resolved_in(range).min(closed).max(begin);
        assert_eq!(
            page.through, reached,
            "a later lock does not affect the earlier closed timestamp"
        );
        assert_eq!(page.transactions, self.expected(range, begin, reached));
    }

    fn resolved_in(&self, range: &KeyRange) -> Timestamp {
        let locks = self
            .open
            .iter()
            .filter(|open| open.writes.iter().any(|(key, _)| range.contains(key)));
        let oldest = locks.map(|open| open.prepare_ts.prev()).min();
        oldest.unwrap_or(Timestamp::MAX).min(self.state.closed)
    }

    pub(super) fn page(&self, view: &dyn View, request: &ChangesRequest) -> ChangesPage {
        let plan = ChangesPagePlan::new(view, &self.state, request).expect("reads");
        plan.read_values(view, request).expect("reads")
    }

    fn expected(&self, range: &KeyRange, after: Timestamp, through: Timestamp) -> Vec<Changes> {
        let inside = self
            .committed
            .iter()
            .filter(|(ts, _)| **ts > after && **ts <= through);
        let changes = inside.map(|(commit_ts, keys)| {
            let kept = keys.iter().filter(|(key, _)| range.contains(key));
            let changes = kept.map(|(key, (value, before))| {
                // Compare the change with a read of the same version.
                let read_at = |at| {
                    let view = self.engine.view();
                    let seen = shard::read_key(
                        view.as_ref(),
                        TxnCounts::default(),
                        key,
                        at,
                        &ResolvedTxns::new(),
                    );
                    seen.and_then(ReadAttempt::unlocked).expect("reads")
                };
                let record = read_at(*commit_ts);
                let replaced = read_at(commit_ts.prev()).map(|old| kvorum_types::ReplacedVersion {
                    commit_ts: old.commit_ts,
                    create_ts: old.create_ts,
                    version: old.version,
                    lease: 0,
                    expiry: Expiry::Never,
                });
                assert_eq!(record.as_ref().map(|record| &record.value), value.as_ref());
                let before = before
                    .clone()
                    .map_or(BeforeImage::Absent, BeforeImage::Value);
                let (create_ts, version) = record.map_or((Timestamp::ZERO, 0), |record| {
                    (record.create_ts, record.version)
                });
                Change {
                    key: key.clone(),
                    value: value.clone(),
                    create_ts,
                    version,
                    before,
                    lease: 0,
                    replaced,
                    original_ts: None,
                    expiry: Expiry::Never,
                }
            });
            Changes {
                commit_ts: *commit_ts,
                changes: changes.collect(),
            }
        });
        changes
            .filter(|changes| !changes.changes.is_empty())
            .collect()
    }
}
