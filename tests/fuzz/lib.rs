//! The decoders of outside data, as functions of bytes. `scripts/fuzz` searches for input that makes one of them panic,
//! hang or allocate too much memory. `corpus.rs` runs the seeds from which the fuzzer starts.
//!
//! Errors are the expected result for most inputs. Each function returns whether it has accepted its input.

mod imports;

use bytes::Bytes;
use prost::Message;
use serde::de::DeserializeOwned;

use kvorum_access::{AccessRules, Grant, Permissions};
use kvorum_backup_tool::{Manifest, unseal};
use kvorum_changelog::Cursor;
use kvorum_console::origin;
use kvorum_index_core::{CatalogueEntry, IndexDefinition, Query, QueryText, from_scan, plan};
use kvorum_input_formats::yaml;
use kvorum_protocol::v1::session_reply::Reply;
use kvorum_protocol::v1::session_request::Request;
use kvorum_protocol::{convert, v1, validate};
use kvorum_registration::console::text;
use kvorum_saga_core::{Definition, SagaState, ScheduleSpec, TaskToken};
use kvorum_temporal_registration::workflow_events;
use kvorum_types::{Operation, Result, codec};

/// A decoder.
pub type FuzzTarget = fn(&[u8]) -> bool;

/// All decoders, by name.
pub const TARGETS: [(&str, FuzzTarget); 13] = [
    ("requests", requests),
    ("replies", replies),
    ("queries", queries),
    ("paths", paths),
    ("definitions", definitions),
    ("tokens", tokens),
    ("backups", backups),
    ("records", records),
    ("etcd", etcd),
    ("temporal", temporal),
    ("schedules", schedules),
    ("console", console),
    ("imports", imports::imports),
];

/// Messages of a session, and their conversion to commands.
fn requests(data: &[u8]) -> bool {
    let Ok(message) = v1::SessionRequests::decode(data) else {
        return false;
    };
    let accept = |request: Request| {
        if let Request::IndexCatalogue(v1::IndexCatalogueRequest {
            what: Some(v1::index_catalogue_request::What::Create(spec)),
            ..
        }) = &request
        {
            return index_definition(spec.clone()).is_ok();
        }
        convert::header_of(&request).is_ok() && convert::validate_request(request).is_ok()
    };
    message
        .requests
        .into_iter()
        .filter_map(|request| request.request)
        .map(accept)
        .filter(|accepted| *accepted)
        .count()
        > 0
}

/// Replies of nodes, as the client converts them.
fn replies(data: &[u8]) -> bool {
    let Ok(message) = v1::SessionReplies::decode(data) else {
        return false;
    };
    let accept = |reply: Reply| match reply {
        Reply::Error(error) => {
            let error = convert::error_from_proto(error);
            assert_eq!(
                convert::error_from_status(&convert::error_to_status(&error)).kind,
                error.kind
            );
            true
        }
        Reply::ScanPage(page) => page
            .rows
            .into_decoded()
            .into_iter()
            .all(|row| convert::row_from_proto(row).is_ok()),
        Reply::ChangesPage(page) => {
            page.transactions
                .into_iter()
                .for_each(|changes| drop(convert::changes_from_proto(changes)));
            convert::range_from_proto(page.range.unwrap_or_default()).is_ok()
        }
        Reply::GetMany(many) => many
            .read_info
            .iter()
            .all(|info| convert::read_info_from_proto(info).is_some()),
        reply => convert::outcome_from_reply(reply).is_ok(),
    };
    message
        .replies
        .into_iter()
        .filter_map(|reply| reply.reply)
        .map(accept)
        .filter(|accepted| *accepted)
        .count()
        > 0
}

fn index_definition(spec: v1::IndexSpec) -> Result<IndexDefinition> {
    IndexDefinition::new(1, 1, convert::index_spec_from_proto(spec)?)
}

/// Splits the input into lines. The last part contains all remaining lines, and missing parts are empty.
fn lines<const N: usize>(text: &str) -> [&str; N] {
    let mut lines = text.splitn(N, '\n');
    std::array::from_fn(|_| lines.next().unwrap_or_default())
}

/// Queries. The lines are the filter, the order, the grouping and the aggregates.
fn queries(data: &[u8]) -> bool {
    let text = String::from_utf8_lossy(data);
    let [filter, order, group_by, aggregates] = lines(&text);
    let group_by = Some(group_by).filter(|fields| !fields.is_empty());
    let Ok(query) = Query::parse(&QueryText {
        filter,
        order,
        group_by,
        aggregates,
        ..QueryText::default()
    }) else {
        return false;
    };
    let index = |kind, measure| index_spec(kind, &["$.a", "$.b desc"], measure);
    let plans = [index("value", ""), index("count", ""), index("sum", "$.c")].map(|spec| {
        plan(&index_definition(spec).expect("a valid index"), &query)
            .map(|plan| plan.explain())
            .is_ok()
    });
    plans.contains(&true)
}

fn index_spec(kind: &str, on: &[&str], measure: &str) -> v1::IndexSpec {
    let on = on.iter().map(ToString::to_string).collect();
    v1::IndexSpec {
        name: "index".into(),
        kind: kind.into(),
        on,
        measure: measure.into(),
        ..Default::default()
    }
}

/// The fields of indexes, and their extraction from a row. The lines are the field, the key and the value.
fn paths(data: &[u8]) -> bool {
    let text = String::from_utf8_lossy(data);
    let [field, key, value] = lines(&text);
    let specs = [
        index_spec("value", &[field], ""),
        index_spec("sum", &["$.a"], field),
    ];
    let index = |spec| {
        from_scan(
            &index_definition(spec)?,
            [(
                key.as_bytes(),
                value.as_bytes(),
                kvorum_types::Timestamp::ZERO,
            )],
        )
    };
    specs.map(|spec| index(spec).is_ok()).contains(&true)
}

/// Saga definitions in YAML, and in the JSON that nodes receive.
fn definitions(data: &[u8]) -> bool {
    let text = String::from_utf8_lossy(data);
    let parsed = [yaml::parse(&text), Definition::from_json(&text)];
    for definition in parsed.iter().flatten() {
        let json = definition.to_json();
        assert!(
            Definition::from_json(&json).is_ok_and(|again| again.to_json() == json),
            "{json}"
        );
    }
    parsed.iter().any(Result::is_ok)
}

/// Short values that clients send back or type: cursors, page tokens, task tokens, names and grants.
fn tokens(data: &[u8]) -> bool {
    let text = String::from_utf8_lossy(data);
    let [level, scope, target] = lines(&text);
    let grant = (|| {
        Grant::new(
            level.parse()?,
            scope.parse()?,
            Bytes::copy_from_slice(target.as_bytes()),
        )
    })();
    let granted = grant.map(|grant| Permissions::new(vec![grant])).is_ok();
    let page_token = Some(Bytes::copy_from_slice(data));
    let query = Query::parse(&QueryText {
        page_token,
        ..QueryText::default()
    })
    .expect("a valid query");
    let index = index_definition(index_spec("value", &["$.a"], "")).expect("a valid index");
    let name = validate::name("a user", &text).is_ok();
    [
        granted,
        name,
        plan(&index, &query).is_ok(),
        Cursor::decode(data).is_ok(),
        TaskToken::from_text(&text).is_ok(),
    ]
    .contains(&true)
}

/// The files of backups. The fuzzer could not guess a checksum, so this appends the right one.
fn backups(data: &[u8]) -> bool {
    let file = [data, &kvorum_backup_tool::file_checksum(data)].concat();
    let key = kvorum_backup_tool::EncryptionKey::parse(&"00".repeat(32)).expect("a valid key");
    let unsealed = [None, Some(&key)].map(|key| unseal(file.clone().into(), "label", key));
    let accept = |content: &[u8]| {
        let manifest = Manifest::decode(content)
            .map(|manifest| (manifest.id(), manifest.size_bytes(), manifest.rows()));
        manifest.is_ok() | v1::BackupRows::decode(content).is_ok()
    };
    unsealed.iter().flatten().any(|content| accept(content)) | accept(data)
}

/// The encoded records that backups contain, and the operations that nodes send to each other.
fn records(data: &[u8]) -> bool {
    fn decode<T: DeserializeOwned>(data: &[u8]) -> Option<T> {
        codec::decode_message(data, "a record").ok()
    }
    let permissions = |rules: AccessRules| {
        rules
            .users
            .values()
            .map(|user| rules.permissions(user))
            .collect::<Vec<_>>()
    };
    let rules = decode(data).map(permissions).is_some();
    [
        rules,
        decode::<CatalogueEntry>(data).is_some(),
        decode::<Operation>(data).is_some(),
        SagaState::decode(data).is_ok(),
    ]
    .contains(&true)
}

/// Transactions of etcd's API as gRPC and as JSON, and their execution on a few keys.
fn etcd(data: &[u8]) -> bool {
    use kvorum_etcd::{json, pb, semantics};
    let kv = |key: &'static str| {
        (
            Bytes::from(key),
            pb::KeyValue {
                key: key.into(),
                create_revision: 1,
                mod_revision: 2,
                version: 2,
                ..Default::default()
            },
        )
    };
    let kvs = ["\0", "a", "b"].map(kv).into();
    let execute = |message: Bytes| {
        semantics::count_operations(&message).ok()?;
        let txn = pb::TxnRequest::decode(message)
            .ok()
            .filter(|txn| semantics::check_txn(txn).is_ok())?;
        let mut cost = semantics::TxnCost::new(1024 * 1024);
        let branch = semantics::choose(&txn, &kvs, &mut cost).ok()?;
        drop((
            semantics::accessed_keys(&txn),
            semantics::compared_ranges(&txn),
            branch.needed_keys(),
            branch.range_scans(&mut cost),
        ));
        let historical = vec![pb::RangeResponse::default(); branch.historical_reads().len()];
        branch
            .execute(
                &kvs,
                &semantics::OmittedKeys::new(),
                &historical,
                3,
                &mut cost,
            )
            .ok()
    };
    let mut buffer = json::RequestBuffer::default();
    let method = json::method("/etcdserverpb.KV/Txn").expect("a method");
    buffer.extend(data);
    let parsed = buffer
        .next_object(usize::MAX)
        .ok()
        .flatten()
        .and_then(|json| json.into_protobuf(&method).ok());
    let framed = data
        .split_first_chunk::<5>()
        .map(|(_header, message)| Bytes::copy_from_slice(message));
    [parsed, framed, Some(Bytes::copy_from_slice(data))]
        .into_iter()
        .flatten()
        .filter_map(execute)
        .count()
        > 0
}

/// Temporal's API. The first byte selects a list query, a cron expression, a schedule, a task token, or the result of a
/// workflow task.
fn temporal(data: &[u8]) -> bool {
    use kvorum_temporal_visibility::ListQuery;
    use kvorum_temporal_workflow::{
        ExecutionKind, api, calendar, namespace::Namespace, token::WorkerToken,
    };
    let Some((kind, data)) = data.split_first() else {
        return false;
    };
    let text = String::from_utf8_lossy(data);
    match kind % 5 {
        0 => ListQuery::for_kind(
            ExecutionKind::Workflow,
            &text,
            &Namespace::default_namespace(),
        )
        .map(|it| it.matches(&api::workflow::WorkflowExecutionInfo::default()))
        .is_ok(),
        1 => calendar::check_cron(&text)
            .map(|()| calendar::next_cron_ms(&text, 1_800_000_000_000))
            .is_ok(),
        2 => api::schedule::ScheduleSpec::decode(data)
            .is_ok_and(|spec| calendar::canonical_spec(spec).is_ok()),
        3 => WorkerToken::decode(data, "").is_ok(),
        _ => {
            Message::decode(data).is_ok_and(|result| workflow_task_result(&result).unwrap_or(false))
        }
    }
}

/// Completes the first task of a workflow, and lets its timers fire.
fn workflow_task_result(
    result: &kvorum_temporal_workflow::api::service::RespondWorkflowTaskCompletedRequest,
) -> Option<bool> {
    use kvorum_temporal_workflow::{ObjectName, api, machine::Workflow, token::WorkerToken};
    let mut workflow = Workflow::new(ObjectName::new("default", "w"));
    let start = api::service::StartWorkflowExecutionRequest {
        task_queue: api::normal_queue("q"),
        request_eager_execution: true,
        ..Default::default()
    };
    let mut transition = workflow.begin(1_000, 1);
    let token = WorkerToken::decode(
        &transition
            .start(&start, None)
            .ok()?
            .eager_workflow_task?
            .task_token,
        "",
    )
    .ok()?;
    transition.finish();
    let mut transition = workflow.begin(2_000, 2);
    let is_valid = transition.complete_task(&token, result, None).ok()?.is_ok();
    transition.finish();
    for seed in 3..8 {
        let Some(due_ms) = workflow.due_ms() else {
            break;
        };
        let mut transition = workflow.begin(due_ms, seed);
        transition.tick();
        transition.finish();
    }
    Some(is_valid)
}

/// The first byte selects a schedule of sagas (the lines are the cron expression and the time zone), a schedule of
/// workflows, or a batch operation.
fn schedules(data: &[u8]) -> bool {
    use kvorum_temporal_scheduler::{batch::BatchOperationRecord, schedule::ScheduleRecord};
    use kvorum_temporal_workflow::{api, namespace::Namespace};
    const NOW_MS: u64 = 1_800_000_000_000;
    let Some((kind, data)) = data.split_first() else {
        return false;
    };
    let namespace = Namespace::default_namespace();
    match kind % 3 {
        0 => {
            let [cron, time_zone] = lines(&String::from_utf8_lossy(data)).map(str::to_owned);
            ScheduleSpec {
                cron,
                time_zone,
                ..ScheduleSpec::default()
            }
            .next_after(NOW_MS)
            .is_ok()
        }
        1 => {
            let create = |request| ScheduleRecord::create(request, &namespace, NOW_MS).ok();
            let Some(mut schedule) = Message::decode(data).ok().and_then(create) else {
                return false;
            };
            let later_ms = schedule.wake_ms().unwrap_or(NOW_MS);
            schedule.advance(later_ms);
            drop((schedule.next_effect(), schedule.describe(later_ms)));
            true
        }
        _ => {
            let start = |request| BatchOperationRecord::start(request, &namespace, 1, NOW_MS).ok();
            let Some(batch) = Message::decode(data).ok().and_then(start) else {
                return false;
            };
            let run = api::execution("w", "").unwrap_or_default();
            drop((
                batch.query(),
                batch.listed_page(),
                batch.effect(&run),
                batch.describe(),
            ));
            true
        }
    }
}

/// The console. The first byte selects a key in a URL, the headers of a request (one on each line), or an event of a
/// workflow, whose payloads come from workers.
fn console(data: &[u8]) -> bool {
    use axum::http::{HeaderMap, HeaderName, HeaderValue, Method};
    let Some((kind, data)) = data.split_first() else {
        return false;
    };
    let input = String::from_utf8_lossy(data);
    match kind % 3 {
        0 => {
            assert_eq!(
                text::parse_key(&text::key_text(data)).ok().as_deref(),
                Some(data)
            );
            text::parse_key(&input)
                .map(|key| text::payload_json(&key, 3))
                .is_ok()
        }
        1 => {
            let names =
                ["host", "origin", "sec-fetch-site", "content-type"].map(HeaderName::from_static);
            let header = |(name, value)| Some((name, HeaderValue::from_str(value).ok()?));
            let headers: HeaderMap = names
                .into_iter()
                .zip(input.lines())
                .filter_map(header)
                .collect();
            origin::check(&Method::POST, &headers, false, "node:7400").is_ok()
        }
        _ => Message::decode(data)
            .map(|event| workflow_events::event_json(&event))
            .is_ok(),
    }
}
