//! Runs the golden scripts in `src/testscripts`. Each script changes a store, and determines which
//! pages of the changelog a consumer receives, and when.
//!
//! Store commands: `shards KEY…`, `write TS k=v…`, `prepare TXN TS k=v…`, `resolve-locks TXN TS [shard=N]`,
//! `abort TXN`, `close TS [shard=N]`, `split SHARD KEY`, `merge SHARD SHARD`, `lag SHARD` (creates a replica
//! that stops applying entries).
//!
//! Consumer commands: `subscribe [RANGE…] [after=TS]`,
//! `page SHARD [of=RANGE] [after=TS] [most=N] [lagging=yes] [keep=NAME] [send=no]`, `again NAME`,
//! `raw RANGE AFTER THROUGH "TS k=v,…"…`, `next [N]`, `watermark`, `ranges`, `requests LIMIT`, `save`,
//! `resume`. With `keep`, `page` saves the page under a name; `again` delivers the saved page once more.
//!
//! Cursor commands: `cursor`, `scan TS KEY [cluster=N]`, `decode HEX`, `check HEX [RANGE…] [cluster=N]`.

use std::collections::BTreeMap;
use std::error::Error as StdError;
use std::fmt::Write as _;
use std::path::Path;

use bytes::Bytes;
use goldenscript::{ArgumentConsumer, Command, Context, Runner};

use super::store::{HeldRange, ModelShard, ModelStore, Writes};
use crate::{ChangelogMerger, ChangelogPage, ChangelogRequest, Cursor, CursorState, RangeProgress};
use kvorum_types::{BeforeImage, Change, Changes, ClusterId, Epoch, Expiry, KeyRange, Timestamp};

type ScriptResult<T> = Result<T, Box<dyn StdError>>;

const CLUSTER: ClusterId = ClusterId(0xc0ffee);

struct ChangelogScript {
    store: ModelStore,
    lagging: BTreeMap<usize, ModelShard>,
    kept: BTreeMap<String, ChangelogPage>,
    subscribed: Vec<KeyRange>,
    merger: ChangelogMerger,
    saved: Option<String>,
}

impl ChangelogScript {
    fn new() -> Self {
        let subscribed = vec![KeyRange::all()];
        Self {
            store: ModelStore::new([]),
            lagging: BTreeMap::new(),
            kept: BTreeMap::new(),
            merger: ChangelogMerger::new(subscribed.clone(), Timestamp::ZERO).expect("keys"),
            subscribed,
            saved: None,
        }
    }
}

/// Converts each character to the byte with the same code, so that scripts can contain any byte.
fn bytes(text: &str) -> ScriptResult<Bytes> {
    let byte = |c: char| u8::try_from(u32::from(c)).map_err(|_| "a character above 0xff");
    Ok(text.chars().map(byte).collect::<Result<Bytes, _>>()?)
}

fn ts(text: Option<&str>) -> ScriptResult<Timestamp> {
    Ok(Timestamp(text.ok_or("no timestamp")?.parse()?))
}

/// Returns the index of a shard. Scripts count shards from 1.
fn shard(text: Option<&str>) -> ScriptResult<usize> {
    let number: usize = text.ok_or("no shard")?.parse()?;
    Ok(number.checked_sub(1).ok_or("shards are counted from 1")?)
}

/// Parses a range such as `a..c`. `..` stands for all keys.
fn range(text: &str) -> ScriptResult<KeyRange> {
    let (start, end) = text.split_once("..").ok_or("a range is START..END")?;
    let end = if end.is_empty() {
        None
    } else {
        Some(bytes(end)?)
    };
    Ok(KeyRange::new(bytes(start)?, end))
}

fn ranges(args: &mut ArgumentConsumer<'_>) -> ScriptResult<Vec<KeyRange>> {
    std::iter::from_fn(|| args.next_pos()).map(range).collect()
}

fn write_of(key: &str, value: &str) -> ScriptResult<(Bytes, Option<Bytes>)> {
    Ok((
        bytes(key)?,
        if value == "none" {
            None
        } else {
            Some(bytes(value)?)
        },
    ))
}

fn writes(args: &mut ArgumentConsumer<'_>) -> ScriptResult<Writes> {
    std::iter::from_fn(|| args.next_key())
        .map(|(key, value)| write_of(key, value))
        .collect()
}

/// Parses a commit timestamp and the changed keys, such as `10 a=1,b=2`. The values are ignored.
fn transaction(text: &str) -> ScriptResult<Changes> {
    let (commit_ts, changes) = text.split_once(' ').unwrap_or((text, ""));
    let change = |text: &str| {
        let (key, value) = write_of(text.split_once('=').ok_or("no value")?.0, "v")?;
        Ok(Change {
            key,
            value,
            create_ts: Timestamp(1),
            version: 1,
            before: BeforeImage::NotRequested,
            lease: 0,
            replaced: None,
            original_ts: None,
            expiry: Expiry::Never,
        })
    };
    let changes = changes
        .split(',')
        .filter(|text| !text.is_empty())
        .map(change)
        .collect::<ScriptResult<_>>()?;
    Ok(Changes {
        commit_ts: ts(Some(commit_ts))?,
        changes,
    })
}

fn show_range(range: &KeyRange) -> String {
    let end = range
        .end
        .as_ref()
        .map_or(String::new(), |end| end.escape_ascii().to_string());
    format!("{}..{end}", range.start.escape_ascii())
}

fn show_transaction(transaction: &Changes) -> String {
    let show = |change: &Change| {
        let value = change
            .value
            .as_ref()
            .map_or("none".into(), |value| value.escape_ascii().to_string());
        format!(" {}={value}", change.key.escape_ascii())
    };
    format!(
        "@{}{}",
        transaction.commit_ts,
        transaction.changes.iter().map(show).collect::<String>()
    )
}

fn show_page(page: &ChangelogPage) -> String {
    let mut out = format!(
        "page {} epoch {}: ({}, {}]",
        show_range(&page.range),
        page.epoch,
        page.after,
        page.through
    );
    for transaction in &page.transactions {
        write!(out, " {}", show_transaction(transaction)).expect("a string");
    }
    out
}

fn show_request(request: &ChangelogRequest) -> String {
    format!("{} after {}", show_range(&request.range), request.after)
}

fn show_state(cursor: &Cursor) -> String {
    match cursor.state() {
        CursorState::Streaming { after } => format!("streaming after {after}"),
        CursorState::Scanning { at, next } => format!("scanning at {at} from {:?}", next),
    }
}

impl ChangelogScript {
    /// Runs a command that changes the store. Returns `None` for other commands.
    fn run_store_command(
        &mut self,
        name: &str,
        args: &mut ArgumentConsumer<'_>,
    ) -> ScriptResult<Option<String>> {
        let one = args
            .take_key("shard")
            .map(|text| shard(Some(text)))
            .transpose()?;
        match name {
            "shards" => {
                let split_keys = std::iter::from_fn(|| args.next_pos())
                    .map(bytes)
                    .collect::<ScriptResult<Vec<_>>>()?;
                *self = Self {
                    store: ModelStore::new(split_keys),
                    ..Self::new()
                };
            }
            "write" => self.store.write(ts(args.next_pos())?, &writes(args)?),
            "prepare" => {
                let txn = args.next_pos().ok_or("no transaction")?;
                self.store
                    .prepare(txn, ts(args.next_pos())?, &writes(args)?);
            }
            "resolve-locks" | "abort" => {
                let txn = args.next_pos().ok_or("no transaction")?;
                let committed = if name == "resolve-locks" {
                    Some(ts(args.next_pos())?)
                } else {
                    None
                };
                let shards = one.map_or_else(|| self.store.locked(txn), |one| vec![one]);
                if !shards
                    .iter()
                    .all(|shard| self.store.locked(txn).contains(shard))
                    || shards.is_empty()
                {
                    return Err("the transaction has no lock there".into());
                }
                for shard in shards {
                    self.store.resolve_locks(txn, committed, shard);
                }
            }
            "close" => {
                let ts = ts(args.next_pos())?;
                let shards = one.map_or(0..self.store.shards.len(), |one| one..one + 1);
                shards.for_each(|shard| self.store.close(shard, ts));
            }
            "split" => {
                let parent = shard(args.next_pos())?;
                let (child, r) = self
                    .store
                    .split(parent, bytes(args.next_pos().ok_or("no key")?)?);
                return Ok(Some(format!("shard {} starts at r={r}\n", child + 1)));
            }
            "merge" => {
                let into = shard(args.next_pos())?;
                let other = shard(args.next_pos())?;
                let r = self.store.merge(into, other);
                return Ok(Some(format!("shard {} ends at r={r}\n", other + 1)));
            }
            "lag" => {
                let index = shard(args.next_pos())?;
                self.lagging.insert(index, self.store.shards[index].clone());
            }
            _ => return Ok(None),
        }
        Ok(Some(String::new()))
    }

    /// Reads a page from a shard. Without the argument `of`, the page covers all keys. Without `after`, it
    /// starts at the consumer's position for the page's first key.
    fn read_page(&mut self, args: &mut ArgumentConsumer<'_>) -> ScriptResult<String> {
        let index = shard(args.next_pos())?;
        let requested = args
            .take_key("of")
            .map(range)
            .transpose()?
            .unwrap_or_else(KeyRange::all);
        let after = args
            .take_key("after")
            .map(|text| ts(Some(text)))
            .transpose()?;
        let most = args
            .take_key("most")
            .map(str::parse)
            .transpose()?
            .unwrap_or(usize::MAX);
        let shard = match args.take_key("lagging") {
            Some(_) => self
                .lagging
                .get(&index)
                .ok_or("the shard has no lagging replica")?,
            None => self.store.shards.get(index).ok_or("no such shard")?,
        };

        // Prefer ranges that the shard still holds over ranges that it has lost in a split or merge.
        let mut held_ranges: Vec<&HeldRange> = shard.held_ranges.iter().collect();
        held_ranges.sort_by_key(|held| (held.through.is_some(), held.range.start.clone()));
        let within = |held: &&&HeldRange| held.range.intersect(&requested).is_some();
        let held_range = held_ranges
            .iter()
            .find(within)
            .ok_or("the shard never held these keys")?;
        let start = held_range
            .range
            .intersect(&requested)
            .map(|range| range.start)
            .unwrap_or_default();
        let known = self
            .merger
            .ranges()
            .iter()
            .find(|progress| progress.range.contains(&start));
        let after = after
            .or(known.map(|progress| progress.position))
            .unwrap_or_default();
        let Some(page) = shard.page(held_range, &requested, after, most) else {
            return Ok("no changes after that\n".into());
        };

        if let Some(name) = args.take_key("keep") {
            self.kept.insert(name.to_owned(), page.clone());
        }
        match args.take_key("send") {
            Some(_) => Ok(format!("{}\n", show_page(&page))),
            None => self.accept(page),
        }
    }

    fn accept(&mut self, page: ChangelogPage) -> ScriptResult<String> {
        let mut out = format!("{}\n", show_page(&page));
        let before = self.merger.clone();
        match self.merger.accept(page) {
            Ok(true) => {}
            Ok(false) => writeln!(out, "nothing new")?,
            Err(error) => {
                assert_eq!(
                    before.ranges(),
                    self.merger.ranges(),
                    "the page was ignored"
                );
                writeln!(out, "{}: {error}", error.kind)?;
            }
        }
        self.merger.assert_sound(&self.subscribed);
        Ok(out)
    }

    fn subscribe(&mut self, args: &mut ArgumentConsumer<'_>) -> ScriptResult<String> {
        let after = ts(Some(args.take_key("after").unwrap_or("0")))?;
        let mut subscribed = ranges(args)?;
        if subscribed.is_empty() {
            subscribed.push(KeyRange::all());
        }
        self.merger = match ChangelogMerger::new(subscribed.clone(), after) {
            Ok(merger) => merger,
            Err(error) => return Ok(format!("{}: {error}\n", error.kind)),
        };
        self.subscribed = subscribed;
        Ok(String::new())
    }

    fn show_ranges(&self) -> String {
        let show = |progress: &RangeProgress| {
            let epoch = progress
                .epoch
                .map_or("any".into(), |epoch| epoch.to_string());
            let range = show_range(&progress.range);
            format!(
                "{range} up to {} epoch {epoch}, {} bytes\n",
                progress.position, progress.buffered
            )
        };
        self.merger.ranges().iter().map(show).collect()
    }

    fn cursor(&self) -> Cursor {
        Cursor::new(
            CLUSTER,
            &self.subscribed,
            CursorState::Streaming {
                after: self.merger.position(),
            },
        )
    }

    /// Runs a command about cursors. Returns `None` for other commands.
    fn run_cursor_command(
        &mut self,
        name: &str,
        args: &mut ArgumentConsumer<'_>,
    ) -> ScriptResult<Option<String>> {
        let cluster = args
            .take_key("cluster")
            .map(str::parse)
            .transpose()?
            .map_or(CLUSTER, ClusterId);
        let shown = match name {
            "save" => {
                self.saved = Some(self.cursor().to_string());
                show_state(&self.cursor())
            }
            // The consumer has crashed and continues at its saved cursor.
            "resume" => {
                let cursor: Cursor = self.saved.as_ref().ok_or("no saved cursor")?.parse()?;
                cursor.check(CLUSTER, &self.subscribed)?;
                let CursorState::Streaming { after } = *cursor.state() else {
                    return Err("the cursor is scanning".into());
                };
                self.merger = ChangelogMerger::new(self.subscribed.clone(), after)?;
                show_state(&cursor)
            }
            "cursor" => self.cursor().to_string(),
            "scan" => {
                let at = ts(args.next_pos())?;
                let next = bytes(args.next_pos().ok_or("no key")?)?;
                Cursor::new(
                    cluster,
                    &self.subscribed,
                    CursorState::Scanning { at, next },
                )
                .to_string()
            }
            "decode" => match args.next_pos().unwrap_or_default().parse::<Cursor>() {
                Ok(cursor) => show_state(&cursor),
                Err(error) => format!("{}: {error}", error.kind),
            },
            "check" => {
                let cursor: Cursor = args.next_pos().ok_or("no cursor")?.parse()?;
                match cursor.check(cluster, &ranges(args)?) {
                    Ok(()) => format!("{}: valid", show_state(&cursor)),
                    Err(error) => format!("{}: {error}", error.kind),
                }
            }
            _ => return Ok(None),
        };
        Ok(Some(format!("{shown}\n")))
    }

    fn run_consumer_command(
        &mut self,
        name: &str,
        args: &mut ArgumentConsumer<'_>,
    ) -> ScriptResult<String> {
        match name {
            "subscribe" => self.subscribe(args),
            "page" => self.read_page(args),
            "again" => {
                let page = self
                    .kept
                    .get(args.next_pos().ok_or("no name")?)
                    .ok_or("no such page")?;
                self.accept(page.clone())
            }
            "raw" => {
                let range = range(args.next_pos().ok_or("no range")?)?;
                let after = ts(args.next_pos())?;
                let through = ts(args.next_pos())?;
                let texts = std::iter::from_fn(|| args.next_pos());
                let transactions = texts.map(transaction).collect::<ScriptResult<_>>()?;
                self.accept(ChangelogPage {
                    range,
                    epoch: Epoch(1),
                    after,
                    through,
                    transactions,
                })
            }
            "next" => {
                let most = args
                    .next_pos()
                    .map(str::parse)
                    .transpose()?
                    .unwrap_or(usize::MAX);
                let mut out = String::new();
                while let Some(transaction) = (out.lines().count() < most)
                    .then(|| self.merger.next())
                    .flatten()
                {
                    writeln!(out, "{}", show_transaction(&transaction))?;
                }
                self.merger.assert_sound(&self.subscribed);
                Ok(if out.is_empty() {
                    "none yet\n".into()
                } else {
                    out
                })
            }
            "watermark" => Ok(format!(
                "watermark {}, delivered up to {}, {} bytes\n",
                self.merger.watermark(),
                self.merger.position(),
                self.merger.buffered()
            )),
            "ranges" => Ok(self.show_ranges()),
            "requests" => {
                let requests = self
                    .merger
                    .next_requests(args.next_pos().ok_or("no limit")?.parse()?);
                Ok(requests
                    .iter()
                    .map(|request| format!("{}\n", show_request(request)))
                    .collect())
            }
            name => Err(format!("unknown command {name}").into()),
        }
    }
}

impl Runner for ChangelogScript {
    type Command = Command;

    fn run(&mut self, command: &Command, _context: &Context) -> ScriptResult<String> {
        let mut args = command.consume_args();
        let name = command.name.as_str();
        let mut out = self.run_store_command(name, &mut args)?;
        if out.is_none() {
            out = self.run_cursor_command(name, &mut args)?;
        }
        let out = match out {
            Some(out) => out,
            None => self.run_consumer_command(name, &mut args)?,
        };
        args.reject_next()?;
        Ok(out)
    }
}

#[test]
fn scripts() {
    let dir = Path::new("src/testscripts");
    let entries = std::fs::read_dir(dir).expect("the directory of scripts");
    let mut paths: Vec<_> = entries
        .map(|entry| entry.expect("an entry").path())
        .collect();
    paths.sort();
    assert!(!paths.is_empty(), "no scripts in {}", dir.display());
    for path in paths {
        goldenscript::run(&mut ChangelogScript::new(), &path)
            .unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    }
}
