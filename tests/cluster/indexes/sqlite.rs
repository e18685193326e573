//! Applies random changes to kvorum and to SQLite, and compares their duplicate errors and the results of random queries.
//! The indexes are built from existing rows, and are split in between.

use std::collections::BTreeMap;

use kvorum::Client;
use kvorum::client::{Filter, IndexKind, IndexSpec, JsonValue, QueryItem, SortOrder, field};
use kvorum_definitions::index::keys::{INDEX_ENTRY, INDEX_GROUP, index_prefix};
use kvorum_test_support::seeded;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rusqlite::{Connection, ErrorCode};
use serde_json::{Value, json};

use super::splits::index_shards;
use super::{check_equal, wait_ready};
use crate::support::{Cluster, TIMEOUT};

/// SQLite has no indexes on lists, so the trigger copies the elements of `codes` to a table.
const SCHEMA: &str = "
    CREATE TABLE docs (k TEXT PRIMARY KEY, doc TEXT);
    CREATE UNIQUE INDEX mails ON docs ((doc ->> 'mail') COLLATE NOCASE) WHERE doc ->> 'gone' IS NULL;
    CREATE TABLE codes (k TEXT, code TEXT COLLATE NOCASE UNIQUE);
    CREATE TRIGGER added AFTER INSERT ON docs WHEN new.doc ->> 'gone' IS NULL BEGIN
        INSERT INTO codes SELECT DISTINCT new.k, value COLLATE NOCASE FROM json_each(new.doc, '$.codes');
    END;
    CREATE TRIGGER removed AFTER DELETE ON docs BEGIN DELETE FROM codes WHERE k = old.k; END;
    CREATE VIEW tagged AS SELECT DISTINCT k, doc, value FROM docs LEFT JOIN json_each(doc, '$.tags');";

/// A filter for kvorum and for SQLite.
type BothFilters = (&'static str, &'static str);
const ALL: BothFilters = ("", "1");
const LIVE: BothFilters = ("gone = null", "doc ->> 'gone' IS NULL");
const LARGE: BothFilters = (
    "$.n > 2 or not gone = null",
    "doc ->> 'n' > 2 OR doc ->> 'gone' IS NOT NULL",
);

/// The name, the kind, the fields in `on`, the covering fields, and the filter. The measure is always `n`.
struct TestIndex(
    &'static str,
    IndexKind,
    &'static [&'static str],
    &'static [&'static str],
    BothFilters,
);

const INDEXES: [TestIndex; 9] = [
    TestIndex("mails", IndexKind::Unique, &["mail"], &["a"], LIVE),
    TestIndex("codes", IndexKind::Unique, &["codes"], &[], LIVE),
    TestIndex("tags", IndexKind::Value, &["tags", "n"], &["name"], ALL),
    TestIndex("counts", IndexKind::Count, &["tags", "a"], &[], LIVE),
    TestIndex(
        "plain",
        IndexKind::Value,
        &["a", "n"],
        &["tags", "codes"],
        ALL,
    ),
    TestIndex(
        "inner",
        IndexKind::Value,
        &["a", "tags", "name"],
        &[],
        LARGE,
    ),
    TestIndex("names", IndexKind::Value, &["name", "a"], &["n"], LARGE),
    TestIndex("sums", IndexKind::Sum, &["name", "tags"], &[], ALL),
    TestIndex("least", IndexKind::Min, &["tags"], &["a"], LIVE),
];

fn is_list(name: &str) -> bool {
    matches!(name, "tags" | "codes")
}

fn ignores_case(name: &str) -> bool {
    matches!(name, "name" | "mail" | "codes")
}

fn order(name: &str) -> SortOrder {
    if matches!(name, "n" | "codes") {
        SortOrder::Desc
    } else {
        SortOrder::Asc
    }
}

fn spec(TestIndex(name, kind, on, covering, (filter, _)): &TestIndex) -> IndexSpec {
    let source = |name: &&str| {
        format!(
            "$.{name}{}{}",
            if is_list(name) { "[*]" } else { "" },
            if ignores_case(name) { " nocase" } else { "" }
        )
    };
    let mut spec = IndexSpec::new(*name, *kind).filter(*filter);
    spec.on = on
        .iter()
        .map(|name| format!("{} {}", source(name), order(name)))
        .collect();
    spec.covering = covering.iter().map(source).collect();
    spec.measure = kind.has_measure().then(|| "$.n".into());
    spec
}

/// Returns the SQL for a field, or for an element of a list.
fn column(name: &str) -> String {
    let value = if is_list(name) {
        "value".into()
    } else {
        format!("(doc ->> '{name}')")
    };
    if ignores_case(name) {
        format!("({value} COLLATE NOCASE)")
    } else {
        value
    }
}

fn literal(value: &Value) -> String {
    value.to_string().replace('"', "'")
}

struct SqlCondition {
    text: String,
    is_comparison: bool,
    /// The list of which one element must meet the condition.
    list: Option<&'static str>,
}

/// A filter for SQLite.
enum Sql {
    Condition(SqlCondition),
    Not(Box<Sql>),
    And(Vec<Sql>),
}

impl Sql {
    fn not(self) -> Self {
        if let Self::Not(inner) = self {
            *inner
        } else {
            Self::Not(Box::new(self))
        }
    }

    fn and(self, other: Self) -> Self {
        let parts = |sql| {
            if let Self::And(parts) = sql {
                parts
            } else {
                vec![sql]
            }
        };
        Self::And([self, other].into_iter().flat_map(parts).collect())
    }

    fn text(&self) -> String {
        let parts = match self {
            Self::Condition(SqlCondition {
                text,
                list: Some(list),
                ..
            }) => return any_element(list, text),
            Self::Condition(condition) => return condition.text.clone(),
            Self::Not(inner) => return format!("(NOT {})", inner.text()),
            Self::And(parts) => parts,
        };
        // The same element of a list must pass all comparisons.
        let mut ranges: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        let mut texts = Vec::new();
        for part in parts {
            match part {
                Self::Condition(SqlCondition {
                    text,
                    is_comparison: true,
                    list: Some(list),
                }) => {
                    ranges.entry(list).or_default().push(text);
                }
                other => texts.push(other.text()),
            }
        }
        texts.extend(
            ranges
                .iter()
                .map(|(list, bounds)| any_element(list, &bounds.join(" AND "))),
        );
        format!("({})", texts.join(" AND "))
    }
}

struct Comparison {
    client: Client,
    sqlite: Connection,
    rng: SmallRng,
    duplicates: usize,
    results: usize,
}

impl Comparison {
    fn pick<T: Clone>(&mut self, all: &[T]) -> T {
        all.choose(&mut self.rng).expect("not empty").clone()
    }

    /// SQLite has no booleans, and ignores the case only in ASCII.
    fn value(&mut self, name: &str) -> Value {
        match name {
            "n" => self.rng.random_range(-2..8).into(),
            "mail" | "codes" => format!(
                "{}{}",
                self.pick(&["m", "M"]),
                self.rng.random_range(0..150)
            )
            .into(),
            _ if name != "name" && self.rng.random_ratio(1, 3) => {
                self.pick(&[json!(-1), json!(2), json!(2.5), json!(10)])
            }
            _ => self
                .pick(&["", "a", "A", "ab", "aB", "B", "_", "2", "é"])
                .into(),
        }
    }

    fn value_or_null(&mut self, name: &str) -> Value {
        if self.rng.random_ratio(1, 10) {
            Value::Null
        } else {
            self.value(name)
        }
    }

    fn row(&mut self) -> String {
        let mut row = json!({ "gone": self.pick(&[None, None, Some(1)]) });
        for name in ["a", "n", "name", "mail", "tags", "codes"] {
            // The entries for 150 tags share their value.
            let length = self.pick(&[0, 1, 2, 3, if name == "tags" { 150 } else { 1 }]);
            if self.rng.random_ratio(9, 10) {
                row[name] = if is_list(name) {
                    (0..length).map(|_| self.value_or_null(name)).collect()
                } else {
                    self.value_or_null(name)
                };
            }
        }
        row.to_string()
    }

    async fn change(&mut self) {
        let key = format!("{:02}", self.rng.random_range(0..60));
        let row = self.row();
        let txn = self.sqlite.transaction().expect("begun");
        txn.execute("DELETE FROM docs WHERE k = ?", [&key])
            .expect("deleted");
        if self.rng.random_ratio(1, 8) {
            self.client.delete(&key).await.expect("deleted");
            return txn.commit().expect("committed");
        }
        match (
            txn.execute("INSERT INTO docs VALUES (?, ?)", [&key, &row]),
            self.client.put(&key, row.clone()).await,
        ) {
            (Ok(_), Ok(_)) => txn.commit().expect("committed"),
            (Err(theirs), Err(ours)) if ours.is_duplicate() => {
                assert_eq!(
                    theirs.sqlite_error_code(),
                    Some(ErrorCode::ConstraintViolation)
                );
                self.duplicates += 1;
            }
            different => panic!("{key} = {row}: {different:?}"),
        }
    }

    /// Returns a condition on a single value. Its SQL is never null.
    fn condition(&mut self, name: &str) -> (Filter, SqlCondition) {
        let column = column(name);
        let operator = self.pick(&["=", "=", "in", "in", "prefix", "<", "<=", ">", ">="]);
        let is_text = format!("(typeof({column}) = 'text')");
        let (value, sql) = match operator {
            "=" => {
                let value = self.value_or_null(name);
                (value.clone(), format!("{column} IS {}", literal(&value)))
            }
            "in" => {
                let values: Vec<_> = (0..self.rng.random_range(0..6))
                    .map(|_| self.value(name))
                    .collect();
                (
                    json!(values),
                    format!(
                        "{column} IN ({})",
                        values.iter().map(literal).collect::<Vec<_>>().join(",")
                    ),
                )
            }
            "prefix" => {
                let prefix = self.pick(&["", "a", "A", "M1"]);
                (
                    prefix.into(),
                    format!(
                        "{is_text} AND substr({column}, 1, {}) = '{prefix}'",
                        prefix.len()
                    ),
                )
            }
            _ => {
                let value = self.value(name);
                (
                    value.clone(),
                    format!(
                        "{is_text} = {} AND {column} {operator} {}",
                        value.is_string(),
                        literal(&value)
                    ),
                )
            }
        };
        let parameter = value.to_string().parse().expect("JSON");
        let is_comparison = !matches!(operator, "=" | "in");
        let condition = SqlCondition {
            text: format!("coalesce({sql}, 0)"),
            is_comparison,
            list: None,
        };
        (
            Filter::bind(format!("{name} {operator} ?"), [parameter]),
            condition,
        )
    }

    fn filter(&mut self, index: &TestIndex, depth: u32) -> (Filter, Sql) {
        if depth == 0 || self.rng.random_ratio(1, 4) {
            let name = self.pick(&[index.2, index.2, index.3].concat());
            let (filter, mut condition) = self.condition(name);
            condition.list = (is_list(name) && aggregate(index).is_none()).then_some(name);
            return (filter, Sql::Condition(condition));
        }
        let (left, left_sql) = self.filter(index, depth - 1);
        let (right, right_sql) = self.filter(index, depth - 1);
        match self.rng.random_range(0..5) {
            0 => (!left, left_sql.not()),
            1 | 2 => (left.and(right), left_sql.and(right_sql)),
            _ => (left.or(right), left_sql.not().and(right_sql.not()).not()),
        }
    }

    async fn random_query(&mut self, index: &TestIndex) {
        let (mut filter, sql) = self.filter(index, 3);
        let mut sql = sql.text();
        // SQL can only express the order of rows by a list if one element is selected.
        let list = index
            .2
            .iter()
            .find(|name| is_list(name) && aggregate(index).is_none());
        let is_ordered = list.is_none() || self.rng.random();
        if is_ordered && let Some(name) = list {
            let value = self.value_or_null(name);
            sql = format!(
                "{} AND {sql}",
                any_element(name, &format!("{} IS {}", column(name), literal(&value)))
            );
            filter = field(name).eq(value).and(filter);
        }
        self.compare(index, filter, &sql, is_ordered).await;
    }

    async fn compare(&mut self, index: &TestIndex, filter: Filter, sql: &str, is_ordered: bool) {
        let now = self.client.timestamp().await.expect("a timestamp");
        let mut query = self
            .client
            .query(index.0)
            .filter(filter.clone())
            .at_least(now)
            .limit(self.pick(&[3, 20, 500]));
        let is_reversed: bool = self.rng.random();
        let direction = |name: &str| {
            if is_reversed {
                order(name).reversed()
            } else {
                order(name)
            }
        };
        for name in index.2 {
            query = query.order_by(name, direction(name));
        }
        if aggregate(index).is_some() {
            query = query.group_by(index.2.iter().copied());
        }
        let page = match query.all(usize::MAX).await {
            Err(error)
                if aggregate(index).is_some() && error.message.contains("several elements") =>
            {
                return;
            }
            Err(error) if error.message.contains("the same element") => return,
            Err(error) if index.4 != ALL && error.message.contains("may match others") => return,
            result => result.unwrap_or_else(|error| panic!("{} {filter:?}: {error}", index.0)),
        };
        let sql = select(index, sql, direction);
        let mut statement = self.sqlite.prepare(&sql).expect(&sql);
        let rows = statement
            .query_map([], |row| Ok((row.get(0)?, row.get(1)?)))
            .expect("executed");
        let mut expected: Vec<(String, i64)> = rows.collect::<Result<_, _>>().expect("read");
        let found: Vec<String> = page.items.iter().map(|item| show(index, item)).collect();
        // Results with the same rank can be in any order.
        expected.sort_by_cached_key(|(row, rank)| {
            (
                is_ordered.then_some(*rank),
                found.iter().position(|one| one == row),
            )
        });
        let expected: Vec<String> = expected.into_iter().map(|(row, _)| row).collect();
        assert_eq!(
            (&found, page.dead_letters),
            (&expected, 0),
            "{} {filter:?}\n{sql}",
            index.0
        );
        self.results += found.len();
    }

    async fn query_with_a_long_list(&mut self) {
        let mails: Vec<String> = (0..1_000).map(|n| format!("M{}", 2 * n)).collect();
        let filter = Filter::bind(
            "mail in ?",
            [JsonValue::Array(mails.iter().map(Into::into).collect())],
        );
        self.compare(
            &INDEXES[0],
            filter,
            &format!("{} IN ('{}')", column("mail"), mails.join("','")),
            true,
        )
        .await;
    }
}

fn any_element(list: &str, condition: &str) -> String {
    format!(
        "EXISTS (SELECT 1 FROM (SELECT 1) LEFT JOIN json_each(doc, '$.{list}') WHERE {condition})"
    )
}

fn aggregate(index: &TestIndex) -> Option<&'static str> {
    match index.1 {
        IndexKind::Count => Some("count(*)"),
        IndexKind::Sum => Some("sum(doc ->> 'n')"),
        IndexKind::Min => Some("min(doc ->> 'n')"),
        _ => None,
    }
}

/// Returns a statement for the results in the form of [`show`], each with its rank in the order.
fn select(index: &TestIndex, filter: &str, direction: impl Fn(&str) -> SortOrder) -> String {
    let TestIndex(_, kind, on, covering, (_, partial)) = index;
    let ordered = on
        .iter()
        .filter(|name| aggregate(index).is_some() || !is_list(name));
    let order: Vec<_> = ordered
        .map(|name| format!("{} {}", column(name), direction(name)))
        .chain(["NULL".into()])
        .collect();
    let rank = format!("rank() OVER (ORDER BY {})", order.join(","));
    let filter = format!("({partial}) AND {filter}");
    let Some(aggregate) = aggregate(index) else {
        let value = |name: &&str| {
            format!(
                "json(coalesce(doc -> '{name}', '{}'))",
                if is_list(name) { "[]" } else { "null" }
            )
        };
        let fields = on
            .iter()
            .chain(*covering)
            .map(value)
            .collect::<Vec<_>>()
            .join(",");
        return format!("SELECT json_array(k, {fields}), {rank} FROM docs WHERE {filter}");
    };
    let value = |name: &&str| {
        if ignores_case(name) {
            format!("lower({})", column(name))
        } else {
            column(name)
        }
    };
    let fields = on.iter().map(value).collect::<Vec<_>>().join(",");
    let measured = if kind.has_measure() {
        "AND doc ->> 'n' IS NOT NULL"
    } else {
        ""
    };
    format!(
        "SELECT json_array({aggregate}, {fields}), {rank} FROM tagged WHERE {filter} {measured} GROUP BY {fields}"
    )
}

/// Returns a JSON array with the key or the aggregate, followed by the fields.
fn show(index: &TestIndex, item: &QueryItem) -> String {
    let first = match &item.key {
        Some(key) => str::from_utf8(key).expect("UTF-8").into(),
        None => item.json[index.1.name()].clone(),
    };
    let fields = index
        .2
        .iter()
        .chain(index.3)
        .filter_map(|name| item.field(name).cloned());
    JsonValue::Array([first].into_iter().chain(fields).collect()).to_string()
}

/// Splits the first shard of an index until it ends between two of its entries or groups.
async fn split(cluster: &Cluster, client: &Client, index: &TestIndex) {
    let id = wait_ready(client, index.0).await.record.id;
    let rows = index_prefix(
        id,
        1,
        if index.1.has_entries() {
            INDEX_ENTRY
        } else {
            INDEX_GROUP
        },
    )
    .freeze();
    let mut shards = index_shards(cluster, 1).await;
    while !shards
        .iter()
        .any(|shard| shard.start > rows && shard.start.starts_with(&rows))
    {
        let first = shards
            .iter()
            .filter(|shard| shard.start <= rows)
            .max_by_key(|shard| &shard.start);
        cluster
            .split(client, first.expect("a shard").id, None)
            .await;
        shards = index_shards(cluster, shards.len() + 1).await;
    }
}

async fn run(seed: u64, nodes: usize, split_indexes: &[TestIndex], queries: usize) {
    println!("seed {seed}");
    let cluster = Cluster::start(nodes, 2).await;
    let client = cluster.client().await.with_deadline(TIMEOUT);
    let sqlite = Connection::open_in_memory().expect("opened");
    sqlite.execute_batch(SCHEMA).expect("created");
    let mut both = Comparison {
        client: client.clone(),
        sqlite,
        rng: SmallRng::seed_from_u64(seed),
        duplicates: 0,
        results: 0,
    };
    for indexes in [&INDEXES[..2], &INDEXES[2..]] {
        let build = async |index| client.indexes().ensure(spec(index)).await.expect("built");
        futures::future::join_all(indexes.iter().map(build)).await;
        for _ in 0..50 {
            both.change().await;
        }
    }
    // The last round runs after all splits.
    for next in split_indexes.iter().map(Some).chain([None]) {
        let splitting =
            futures::future::OptionFuture::from(next.map(|index| split(&cluster, &client, index)));
        let comparing = async {
            for _ in 0..queries {
                for _ in 0..3 {
                    both.change().await;
                }
                for index in &INDEXES {
                    both.random_query(index).await;
                }
            }
            both.query_with_a_long_list().await;
            println!(
                "{} results and {} duplicates are equal",
                both.results, both.duplicates
            );
        };
        tokio::join!(Box::pin(splitting), Box::pin(comparing));
    }
    for index in &INDEXES {
        check_equal(&client, index.0).await;
    }
    assert!(
        both.duplicates > 0 && both.results >= 500,
        "{} duplicates, {} results",
        both.duplicates,
        both.results
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn results_equal_those_of_sqlite_with_a_fixed_seed() {
    Box::pin(run(1, 1, &INDEXES[2..3], 10)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn results_equal_those_of_sqlite_with_a_new_seed_and_more_splits() {
    Box::pin(run(seeded::random(), 3, &INDEXES[1..5], 30)).await;
}
