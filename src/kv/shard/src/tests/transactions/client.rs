//! The commands of the golden scripts that begin transactions, read keys and buffer writes.

use super::*;

impl TxnScript {
    pub(super) fn read_key(&self, key: &Bytes, at: Timestamp) -> ScriptResult<String> {
        let state = &self.states[self.shard_of(key)];
        if let Err(error) = shard::check_readable(state, at) {
            return Ok(format!("{}: {}", error.kind, error.message));
        }

        let seen = self.engines.on_each(|engine| {
            shard::read_key(
                engine.view().as_ref(),
                state.counts,
                key,
                at,
                &self.resolved,
            )
        })?;
        Ok(match seen {
            ReadAttempt::Read(None) => format!("{} → nothing", show(key)),
            ReadAttempt::Read(Some(record)) => format!("{} → {}", show(key), show_record(&record)),
            ReadAttempt::Locked(locks) => format!("{} → {}", show(key), self.show_lock(&locks[0])),
        })
    }

    pub(super) fn scan(
        &self,
        range: &KeyRange,
        at: Timestamp,
        direction: Direction,
        rows: usize,
    ) -> ScriptResult<String> {
        let mut out = String::new();
        let mut states: Vec<_> = self.states.iter().collect();
        if direction == Direction::Reverse {
            states.reverse();
        }
        for state in states {
            let Some(range) = state.descriptor.range.intersect(range) else {
                continue;
            };

            let mut request = PageRequest {
                range,
                direction,
                keys_only: false,
                at,
                max_rows: rows,
                max_bytes: usize::MAX,
                with_expired: false,
                is_bulk: false,
            };
            loop {
                let read = self.engines.on_each(|engine| {
                    shard::scan_page(
                        engine.view().as_ref(),
                        state.counts,
                        &request,
                        &self.resolved,
                    )
                })?;
                let page = match read {
                    ReadAttempt::Read(page) => page,
                    ReadAttempt::Locked(locks) => {
                        for lock in locks {
                            writeln!(out, "{} {}", show(&lock.key), self.show_lock(&lock))?;
                        }
                        break;
                    }
                };
                for (key, record) in &page.rows {
                    writeln!(out, "{} → {}", show(key), show_record(record))?;
                }
                match page.next {
                    Some(next) => request = request.rest(next),
                    None => break,
                }
            }
        }
        Ok(out)
    }

    /// Runs the commands of a client: `T: begin`, reads and writes. Reads are added to the transaction's read
    /// set, and writes are buffered until the commit.
    pub(super) fn client(
        &mut self,
        name: &str,
        line: &str,
        args: &mut ArgumentConsumer<'_>,
    ) -> ScriptResult<String> {
        if line == "begin" {
            let seen = self.tick(args)?;
            let unique = self.txns.len() as u128 + 1;
            let id = TxnId {
                seen_ts: seen,
                unique,
            };
            let part = TxnPart::default();
            let txn = ScriptTxn {
                id,
                part,
                prepared: None,
                committed: None,
            };
            self.txns.insert(name.to_owned(), txn);
            return Ok(String::new());
        }

        let at = self.txn(name)?.id.seen_ts;
        if line == "scan" {
            let range = testing::key_range(args);
            self.txn(name)?.part.ranges.push(range.clone());
            return self.scan(&range, at, Direction::Forward, usize::MAX);
        }

        let key = bytes(args.next_pos().ok_or("no key")?);
        match line {
            "get" => {
                self.txn(name)?.read(key.clone());
                return self.read_key(&key, at);
            }
            "put" => {
                let value = bytes(args.next_pos().ok_or("no value")?);
                self.txn(name)?.write(match args.take_key("lease") {
                    Some(lease) => TxnWrite::leased_put(
                        key,
                        value,
                        kvorum_types::PutLease::new(lease.parse()?),
                    ),
                    None => TxnWrite::put(key, value),
                });
            }
            "delete" => self.txn(name)?.write(TxnWrite::Delete { key }),
            "add" => {
                let delta = args.next_pos().ok_or("no delta")?.parse()?;
                self.txn(name)?.write(TxnWrite::Add {
                    key,
                    delta,
                    expiry: Expiry::Never,
                });
            }
            line => return Err(format!("unknown command {line}").into()),
        }
        Ok(String::new())
    }
}
