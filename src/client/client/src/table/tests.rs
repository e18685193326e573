//! Tables, outside and inside transactions.

use super::Table;
use crate::fake::FakeCluster;
use crate::{ErrorKind, ScanOptions};
use kvorum_types::tuple;

const SCORES: Table<(String, i32), i64> = Table::new("scores");
const NAMES: Table<u64, String> = Table::new("names");

#[tokio::test]
async fn scans_select_whole_elements_in_the_order_of_numbers() {
    let cluster = FakeCluster::start().await;
    let client = cluster.client().await;
    let scores = client.table(SCORES);
    for (key, value) in [("a", -1), ("a", 9), ("a", 10), ("a\0b", 0), ("ab", 0)]
        .into_iter()
        .zip(1_i64..)
    {
        scores.put(key, &value).await.unwrap();
    }

    client
        .put(tuple::pack(("scores\0", "a", 1)), "6")
        .await
        .unwrap();
    for (options, expected) in [
        (SCORES.all().reverse(), vec![5_i64, 4, 3, 2, 1]),
        (SCORES.prefix(("a",)), vec![1, 2, 3]),
        (SCORES.range(..("a", 10)), vec![1, 2]),
        (SCORES.range(("a", 9)..=("a", 10)), vec![2, 3]),
        (SCORES.range(("a", 11)..), vec![4, 5]),
    ] {
        let rows = scores.scan(options).collect_rows().await.unwrap();
        assert_eq!(
            rows.into_iter().map(|(_, value)| value).collect::<Vec<_>>(),
            expected
        );
    }

    assert_eq!(
        scores
            .get_many([("ab", 0), ("b", 0), ("a", 9)])
            .await
            .unwrap(),
        [Some(5), None, Some(2)]
    );
}

#[tokio::test]
async fn a_row_is_a_tuple_with_a_json_value() {
    let cluster = FakeCluster::start().await;
    let client = cluster.client().await;
    let names = client.table(NAMES);
    assert!(names.insert(1, &"ann".into()).await.unwrap().value);
    assert!(!names.insert(1, &"bob".into()).await.unwrap().value);
    assert_eq!(
        names
            .update(1, |name| name.unwrap() + "a")
            .await
            .unwrap()
            .value,
        "anna"
    );
    assert_eq!(names.get_record(1).await.unwrap().unwrap().version, 2);
    assert_eq!(
        client
            .get(tuple::pack(("names", 1)))
            .await
            .unwrap()
            .unwrap()
            .value,
        "\"anna\""
    );
    names.delete(1).await.unwrap();
    assert_eq!(names.get(1).await.unwrap(), None);
}

#[tokio::test]
async fn a_transaction_in_a_spawned_task_sees_its_own_writes() {
    let cluster = FakeCluster::start().await;
    let client = cluster.client().await;
    let stored = client.table(SCORES);
    for key in [("a", 1), ("b", 1), ("c", 1)] {
        stored.put(key, &1).await.unwrap();
    }

    let task = tokio::spawn(async move {
        let committed = client.transact(async |txn| {
            let scores = txn.table(SCORES);
            assert!(scores.insert(("a", 2), &2).await? && !scores.insert(("a", 2), &3).await?);
            scores.add(("b", 1), 4)?;
            assert_eq!(
                scores.update(("b", 1), |score| score.unwrap() * 2).await?,
                10
            );
            scores.delete(("c", 1))?;
            assert_eq!(
                scores.get_many([("a", 2), ("c", 1)]).await?,
                [Some(2), None]
            );
            assert_eq!(scores.count(SCORES.all()).await?, 3);
            assert_eq!(scores.delete_rows(SCORES.prefix(("a",))).await?, 2);
            scores.scan(SCORES.all()).collect_rows().await
        });
        committed.await.unwrap().value
    });
    let expected = [(("b".to_owned(), 1), 10)];
    assert_eq!(task.await.unwrap(), expected);
    assert_eq!(
        stored.scan(SCORES.all()).collect_rows().await.unwrap(),
        expected
    );
}

#[tokio::test]
async fn a_scan_continues_after_rows_of_other_types() {
    let cluster = FakeCluster::start().await;
    let client = cluster.client().await;
    let names = client.table(NAMES);
    client
        .put(tuple::pack(("names", -1)), "\"ann\"")
        .await
        .unwrap();
    client.put(NAMES.key(1), "not JSON").await.unwrap();
    names.put(2, &"bob".into()).await.unwrap();
    assert_eq!(names.get(1).await.unwrap_err().kind, ErrorKind::Corrupt);
    let mut rows = names.scan(NAMES.all());
    for key in [r#"("names", -1)"#, r#"("names", 1)"#] {
        let error = rows.next().await.unwrap().unwrap_err();
        assert!(
            error.kind == ErrorKind::Corrupt && error.message.contains(key),
            "{error}"
        );
    }
    assert_eq!(rows.collect_rows().await.unwrap(), [(2, "bob".to_owned())]);

    for options in [NAMES.all().keys_only(), SCORES.all(), ScanOptions::all()] {
        let mut rejected = names.scan(options);
        assert_eq!(
            rejected.next().await.unwrap().unwrap_err().kind,
            ErrorKind::Invalid
        );
        assert!(rejected.next().await.is_none());
    }
}

#[tokio::test]
async fn an_update_keeps_the_fields_that_its_type_lacks() {
    #[derive(serde::Serialize, serde::Deserialize)]
    struct Line {
        n: u32,
    }
    #[derive(serde::Serialize, serde::Deserialize)]
    struct User {
        #[serde(alias = "nick")]
        name: String,
        home: Option<Line>,
        lines: Vec<Line>,
    }
    const USERS: Table<u64, User> = Table::new("users");
    let cluster = FakeCluster::start().await;
    let client = cluster.client().await;
    let stored = r#"{"nick":"a","id":123456789012345678901234567890,"home":{"n":1,"x":2},"lines":[{"n":3,"y":4}]}"#;
    let update = async |change: fn(&mut User)| {
        client.put(USERS.key(1), stored).await.unwrap();
        let changed = |user: Option<User>| {
            let mut user = user.unwrap();
            change(&mut user);
            user
        };
        client.table(USERS).update(1, changed).await?;
        let record = client.get(USERS.key(1)).await.unwrap().unwrap();
        Ok::<_, crate::Error>(String::from_utf8(record.value.to_vec()).unwrap())
    };

    let renamed = update(|user| user.name.push('b')).await.unwrap();
    let expected = r#"{"home":{"n":1,"x":2},"id":123456789012345678901234567890,"lines":[{"n":3,"y":4}],"name":"ab"}"#;
    assert_eq!(renamed, expected);
    assert!(
        update(|user| user.home = None)
            .await
            .unwrap()
            .contains(r#""home":null"#)
    );
    assert!(
        update(|user| user.lines.push(Line { n: 5 }))
            .await
            .unwrap()
            .contains(r#"[{"n":3,"y":4},{"n":5}]"#)
    );
    assert!(
        update(|user| user.lines.clear())
            .await
            .unwrap()
            .contains(r#""lines":[]"#)
    );
    let refused = update(|user| user.lines[0].n = 9).await.unwrap_err();
    assert!(
        refused.kind == ErrorKind::Invalid && refused.message.contains("$.lines"),
        "{refused}"
    );
}

#[tokio::test]
async fn an_update_keeps_the_values_that_its_type_cannot_represent() {
    #[derive(serde::Serialize, serde::Deserialize)]
    enum State {
        Active,
        #[serde(other)]
        Other,
    }
    #[derive(serde::Serialize, serde::Deserialize)]
    struct User {
        debts: Vec<f64>,
        logins: u32,
        state: State,
    }
    const USERS: Table<u64, User> = Table::new("users");
    let cluster = FakeCluster::start().await;
    let client = cluster.client().await;
    let row = |logins: u32| {
        format!(r#"{{"debts":[0.50000000000000000001],"logins":{logins},"state":"Banned"}}"#)
    };
    client.put(USERS.key(1), row(1)).await.unwrap();
    client
        .table(USERS)
        .update(1, |user| User {
            logins: 2,
            ..user.unwrap()
        })
        .await
        .unwrap();
    assert_eq!(
        client.get(USERS.key(1)).await.unwrap().unwrap().value,
        row(2)
    );
}
