//! Transactions that fail with an error of the application.

use super::*;

#[tokio::test]
async fn application_errors_end_the_transaction() {
    #[derive(PartialEq, Debug)]
    enum OrderError {
        SoldOut,
        Store(Error),
    }
    impl From<Error> for OrderError {
        fn from(error: Error) -> Self {
            Self::Store(error)
        }
    }
    let cluster = FakeCluster::start().await;
    let client = cluster.client().await;
    client.put("stock", "1").await.expect("put");
    let stock = String::from("stock");
    let order = String::from("order");
    let buy = || {
        client.try_transact(async |txn| {
            if txn
                .get(&stock)
                .await?
                .map_or(Ok(0), |record| record.counter())?
                == 0
            {
                return Err(OrderError::SoldOut);
            }
            txn.add(&stock, -1)?;
            txn.add(&order, 1)?;
            Ok(())
        })
    };
    assert_eq!(buy().await.map(|committed| committed.attempts), Ok(1));
    assert_eq!(buy().await, Err(OrderError::SoldOut));
    assert_eq!(
        value_of(&client, "order").await.as_deref(),
        Some("1"),
        "the rejected order changed nothing"
    );
    client.put("stock", "many").await.expect("put");
    assert!(
        matches!(buy().await, Err(OrderError::Store(error)) if error.kind == ErrorKind::Corrupt)
    );
}

#[derive(Debug, PartialEq)]
enum TransferError {
    InsufficientFunds(i64),
    Store(Error),
}

impl From<Error> for TransferError {
    fn from(error: Error) -> Self {
        Self::Store(error)
    }
}

#[tokio::test]
async fn an_error_of_the_closure_ends_the_transaction() {
    let cluster = FakeCluster::start().await;
    let client = cluster.client().await;
    client.put("b", "3").await.expect("put");
    let error = client
        .transaction()
        .try_run(|txn| async move {
            let held = number(txn.get("b").await?);
            txn.put("b", (held - 5).to_string())?;
            if held < 5 {
                return Err(TransferError::InsufficientFunds(held));
            }
            Ok(())
        })
        .await
        .expect_err("insufficient funds");
    assert_eq!(error, TransferError::InsufficientFunds(3));
    let error = client
        .transact(|txn| async move {
            txn.delete("b")?;
            Err::<(), _>(Error::invalid("not today"))
        })
        .await
        .expect_err("refused");
    assert_eq!(error, Error::invalid("not today"));
    assert!(cluster.state.lock().commits.is_empty());
    assert_eq!(value_of(&client, "b").await.as_deref(), Some("3"));
}
