//! Runs the golden files in `src/testscripts`. A script defines an index, writes user rows, shows the
//! resulting changes of the index, and queries it.

use std::fmt::Write as _;

use bytes::Bytes;
use goldenscript::{ArgumentConsumer, Command, Context, Runner};

use super::store::{Page, Store};
use crate::{
    CombinedDeltas, DatumType, Field, IndexDefinition, IndexKind, MissingFieldPolicy,
    ParsedIndexSpec, Query, QueryText, ResultItem, RowErrorPolicy, SortOrder, plan,
};
use kvorum_test_support::{self as testing, ScriptResult};
use kvorum_types::json::JsonValue;

#[derive(Default)]
struct Script {
    store: Option<Store>,
    /// Collects the changes of all commands between `begin` and `end`.
    batch: Option<CombinedDeltas>,
    /// The last query, with the token for its next page.
    query: Option<Query>,
}

fn fields(text: Option<&str>) -> ScriptResult<Vec<Field>> {
    Ok(text
        .into_iter()
        .flat_map(|text| text.split(';'))
        .map(str::parse)
        .collect::<Result<_, _>>()?)
}

/// Parses `define NAME KIND FIELD... prefix= measure= covering= where= missing= on_error= id= version=`.
fn define(args: &mut ArgumentConsumer<'_>) -> ScriptResult<IndexDefinition> {
    let name = args.next_pos().ok_or("no name")?.to_owned();
    let kind: IndexKind = args.next_pos().ok_or("no kind")?.parse()?;
    let id = args.take_key("id").map_or(Ok(7), str::parse)?;
    let version = args.take_key("version").map_or(Ok(1), str::parse)?;
    let mut spec = ParsedIndexSpec {
        name,
        filter: args.take_key("where").unwrap_or_default().to_owned(),
        kind,
        prefix: testing::bytes(args.take_key("prefix").unwrap_or_default()),
        on: Vec::new(),
        measure: fields(args.take_key("measure"))?.pop(),
        covering: fields(args.take_key("covering"))?,
        prefix_is_tuple: false,
        stemming: None,
        missing: args
            .take_key("missing")
            .map_or(Ok(MissingFieldPolicy::Skip), str::parse)?,
        on_error: args
            .take_key("on_error")
            .map_or(Ok(RowErrorPolicy::Halt), str::parse)?,
    };
    while let Some(field) = args.next_pos() {
        spec.on.push(field.parse()?);
    }
    let definition = IndexDefinition::new(id, version, spec)?;
    // Check that the definition can be decoded from its binary and JSON forms.
    let stored = IndexDefinition::decode(&definition.encode())?;
    let spec = serde_json::from_str(&serde_json::to_string(definition.spec())?)?;
    let json = IndexDefinition::new(id, version, spec)?;
    assert_eq!((&stored, &json), (&definition, &definition));
    Ok(definition)
}

fn show_definition(definition: &IndexDefinition) -> String {
    let spec = definition.spec();
    let mut out = format!("{} {}", spec.kind.name(), spec.name);
    for (what, fields) in [
        ("on", &spec.on),
        ("measure", &spec.measure.iter().cloned().collect()),
        ("covering", &spec.covering),
    ] {
        for field in fields {
            write!(out, "\n{what} {field}").expect("writes to a string");
        }
    }
    out
}

fn show_batch(store: &Store, batch: &CombinedDeltas) -> String {
    let mut out = String::new();
    for (key, value) in &batch.clone().into_entries() {
        let line = match value {
            Some(value) => format!("put {} = {}", testing::show(key), testing::show(value)),
            None => format!("delete {}", testing::show(key)),
        };
        writeln!(out, "{line}").expect("writes to a string");
    }
    for (key, change) in &batch.groups().expect("small sums") {
        let sum = change
            .sum
            .map_or(String::new(), |sum| format!(", sum {sum}"));
        writeln!(
            out,
            "group {} count {:+}{sum}",
            testing::show(key),
            change.count
        )
        .expect("writes to a string");
    }
    for error in &store.rejected {
        writeln!(out, "rejected: {error}").expect("writes to a string");
    }
    out
}

fn show_page(page: &Page) -> String {
    let mut out = String::new();
    for item in &page.items {
        let line = match item {
            ResultItem::Entry(entry) => {
                let fields = JsonValue::from(entry.fields.clone());
                let measure = entry
                    .measure
                    .as_ref()
                    .map_or(String::new(), |measure| format!(" measure {measure}"));
                let covering = if entry.covering.is_empty() {
                    String::new()
                } else {
                    format!(" covering {}", JsonValue::from(entry.covering.clone()))
                };
                format!("{} {fields}{measure}{covering}", testing::show(&entry.key))
            }
            ResultItem::Group(group) => group.to_json().to_string(),
        };
        writeln!(out, "{line}").expect("writes to a string");
    }
    let more = if page.token.is_some() {
        ", and more"
    } else {
        ""
    };
    writeln!(out, "{} index rows read{more}", page.examined).expect("writes to a string");
    out
}

impl Script {
    fn store(&mut self) -> ScriptResult<&mut Store> {
        Ok(self.store.as_mut().ok_or("nothing is defined")?)
    }

    /// Runs `put KEY VALUE` or `delete KEY`, which write a user row. Returns the resulting changes of the
    /// index, unless a batch is open.
    fn write(&mut self, args: &mut ArgumentConsumer<'_>, is_put: bool) -> ScriptResult<String> {
        let key = testing::bytes(args.next_pos().ok_or("no key")?);
        let value = if is_put {
            Some(Bytes::copy_from_slice(
                args.next_pos().ok_or("no value")?.as_bytes(),
            ))
        } else {
            None
        };
        if let Some(mut batch) = self.batch.take() {
            self.store()?.write(&key, value, &mut batch)?;
            self.batch = Some(batch);
            return Ok(String::new());
        }
        let mut batch = CombinedDeltas::default();
        let store = self.store()?;
        store.write(&key, value, &mut batch)?;
        self.apply(batch)
    }

    fn apply(&mut self, batch: CombinedDeltas) -> ScriptResult<String> {
        let store = self.store()?;
        let out = show_batch(store, &batch);
        store.apply(batch)?;
        assert_eq!(
            store.index,
            store.scanned()?,
            "the index equals one computed from all rows"
        );
        Ok(out)
    }

    fn rows(&mut self) -> ScriptResult<String> {
        let mut out = String::new();
        for (key, value) in &self.store()?.index {
            writeln!(out, "{} = {}", testing::show(key), testing::show(value))?;
        }
        Ok(out)
    }

    /// Runs `query FILTER order= group= aggregates= duplicates= limit= token= with_rows=`, or `explain` with
    /// the same arguments.
    fn query(&mut self, args: &mut ArgumentConsumer<'_>, is_explain: bool) -> ScriptResult<String> {
        let text = QueryText {
            after: None,
            search: "",
            weights: "",
            highlight_words: 0,
            filter: args.next_pos().unwrap_or_default(),
            order: args.take_key("order").unwrap_or_default(),
            group_by: args.take_key("group"),
            aggregates: args.take_key("aggregates").unwrap_or_default(),
            duplicates: args.take_key("duplicates") == Some("true"),
            limit: args.take_key("limit").map(str::parse).transpose()?,
            page_token: args.take_key("token").map(testing::bytes),
            with_rows: args.take_key("with_rows") == Some("true"),
        };
        let query = Query::parse(&text)?;
        if is_explain {
            let lines = plan(&self.store()?.definition, &query)?.explain();
            return Ok(lines.join("\n"));
        }
        self.page(query)
    }

    fn page(&mut self, query: Query) -> ScriptResult<String> {
        let page = self.store()?.page(&query)?;
        self.query = Some(Query {
            page_token: page.token.clone(),
            ..query
        });
        Ok(show_page(&page))
    }

    /// Runs `more filter= damage=`, which reads the next page of the last query. `filter` replaces the
    /// query's filter. `damage` is the position of a byte to change in the page token.
    fn more(&mut self, args: &mut ArgumentConsumer<'_>) -> ScriptResult<String> {
        let mut query = self.query.clone().ok_or("no query")?;
        assert!(query.page_token.is_some(), "the last page had no token");
        if let Some(filter) = args.take_key("filter") {
            query.filter = Query::parse(&QueryText {
                filter,
                ..QueryText::default()
            })?
            .filter;
        }
        if let Some(byte) = args.take_key("damage") {
            let mut token = query.page_token.as_deref().unwrap_or_default().to_vec();
            token[byte.parse::<usize>()?] ^= 1;
            query.page_token = Some(token.into());
        }
        self.page(query)
    }
}

impl Runner for Script {
    type Command = Command;

    fn run(&mut self, command: &Command, _context: &Context) -> ScriptResult<String> {
        let mut args = command.consume_args();
        let args = &mut args;
        let out = match command.name.as_str() {
            "define" => {
                let definition = define(args)?;
                let out = show_definition(&definition);
                self.store = Some(Store::new(definition));
                out
            }
            // Changes the definition but keeps the rows and the index.
            "redefine" => {
                let definition = define(args)?;
                let out = show_definition(&definition);
                self.store()?.definition = definition;
                out
            }
            "put" => self.write(args, true)?,
            "delete" => self.write(args, false)?,
            "begin" => {
                self.batch = Some(CombinedDeltas::default());
                String::new()
            }
            "end" => {
                let batch = self.batch.take().ok_or("no batch")?;
                self.apply(batch)?
            }
            "rows" => self.rows()?,
            "query" => self.query(args, false)?,
            "explain" => self.query(args, true)?,
            "more" => self.more(args)?,
            name => return Err(format!("no command {name}").into()),
        };
        args.reject_next()?;
        Ok(out)
    }
}

#[test]
fn scripts() {
    testing::run_scripts("src/testscripts", Script::default);
}

#[test]
fn names_are_the_same_in_text_and_json() {
    let json = |text: &str| serde_json::to_string(text).expect("a string");
    for name in ["value", "unique", "count", "sum", "min", "max", "text"] {
        assert_eq!(
            serde_json::from_str::<IndexKind>(&json(name)).expect("JSON"),
            name.parse().expect("text")
        );
    }
    for name in ["skip", "null"] {
        assert_eq!(
            serde_json::from_str::<MissingFieldPolicy>(&json(name)).expect("JSON"),
            name.parse().expect("text")
        );
    }
    for name in ["halt", "dead-letter"] {
        assert_eq!(
            serde_json::from_str::<RowErrorPolicy>(&json(name)).expect("JSON"),
            name.parse().expect("text")
        );
    }
}

/// If the names in an invalid path need quotes, the error message shows the path with quotes. The quotes are
/// often missing because a shell has removed them from `$['a-b']`.
#[test]
fn errors_suggest_quotes_for_names() {
    for (wrong, right) in [
        ("$.first-name", "$['first-name']"),
        (
            "$.a.first-name.b_2[0].c d",
            "$.a['first-name'].b_2[0]['c d']",
        ),
        ("$[first-name]", "$['first-name']"),
        ("$['a.b'].c-d", "$['a.b']['c-d']"),
        ("$..first-name", "$..['first-name']"),
        ("$.1st", "$['1st']"),
        ("$.@type", "$['@type']"),
        ("$.$ref", "$['$ref']"),
        ("$.size(cm)", "$['size(cm)']"),
        ("$.it's", "$['it\\'s']"),
    ] {
        let error = wrong.parse::<Field>().expect_err(wrong);
        assert!(
            error.message.ends_with(&format!(": {right}")),
            "{wrong}: {error}"
        );
        format!("x={right}")
            .parse::<Field>()
            .unwrap_or_else(|error| panic!("{right}: {error}"));
    }
    for invalid in ["$.", "$[", "$[?@.a]", "$.a..b..c", "$[0,1]"] {
        let error = invalid.parse::<Field>().expect_err(invalid);
        assert!(
            !error.message.contains("must be quoted"),
            "{invalid}: {error}"
        );
    }
}

#[test]
fn fields_are_parsed_and_formatted() {
    let texts = [
        (
            "$.country",
            "country=$.country",
            "country",
            SortOrder::Asc,
            None,
        ),
        (
            "c=$.a.b:string",
            "c=$.a.b:string",
            "c",
            SortOrder::Asc,
            Some(DatumType::String),
        ),
        (
            " s = $['a b'] desc",
            "s=$['a b'] desc",
            "s",
            SortOrder::Desc,
            None,
        ),
        (
            "$[\"x\"]:number asc",
            "x=$[\"x\"]:number",
            "x",
            SortOrder::Asc,
            Some(DatumType::Number),
        ),
        ("q=$['=,?..(']", "q=$['=,?..(']", "q", SortOrder::Asc, None),
        ("q=$['\\',?']", "q=$['\\',?']", "q", SortOrder::Asc, None),
        (
            "$.t[*]:string nocase desc",
            "t=$.t[*]:string nocase desc",
            "t",
            SortOrder::Desc,
            Some(DatumType::String),
        ),
        ("$..deep", "deep=$..deep", "deep", SortOrder::Asc, None),
        (
            "key-part:1",
            "key_part_1=key-part:1",
            "key_part_1",
            SortOrder::Asc,
            None,
        ),
        (
            "p=key-part:0(-) desc",
            "p=key-part:0(-) desc",
            "p",
            SortOrder::Desc,
            None,
        ),
        (
            "p=key-part:0(\\x1F)",
            "p=key-part:0(\\x1f)",
            "p",
            SortOrder::Asc,
            None,
        ),
        (
            "key:string",
            "key=key:string",
            "key",
            SortOrder::Asc,
            Some(DatumType::String),
        ),
    ];
    for (text, shown, name, order, datum_type) in texts {
        let field: Field = text
            .parse()
            .unwrap_or_else(|error| panic!("{text}: {error}"));
        assert_eq!(
            (field.to_string().as_str(), field.name.as_str()),
            (shown, name),
            "{text}"
        );
        assert_eq!(
            (field.order, field.datum_type),
            (order, datum_type),
            "{text}"
        );
        assert_eq!(shown.parse::<Field>().expect("a formatted field"), field);
    }
}
