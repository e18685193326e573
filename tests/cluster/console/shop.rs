//! Example data for the console: a shop with customers, stock, indexes, consumers and sagas.

use std::time::Duration;

use bytes::Bytes;
use kvorum::Client;
use kvorum::client::{
    Batch, CancellationToken, IndexKind, IndexSpec, SagaFilter, SagaStart, SagaStatus,
    SubscribeOptions, Task,
};
use kvorum::saga::Failure;
use kvorum_test_support::seeded;
use serde_json::{Value, json};
use tokio::task::JoinSet;

use crate::support::eventually;

const CITIES: [&str; 6] = ["Lisbon", "Lyon", "Oslo", "Turin", "Utrecht", "Vienna"];
const FIRST_NAMES: [&str; 7] = ["Ada", "Bruno", "Chiara", "Lena", "Mateo", "Nora", "Yusuf"];
const LAST_NAMES: [&str; 5] = ["Berg", "Costa", "Novak", "Okafor", "Visser"];
const PRODUCTS: u32 = 40;

const ORDER: &str = r#"{"name": "order", "version": 1, "queue": "shop", "steps": [
    {"name": "reservation", "activity": "work", "compensation": {"activity": "work"}},
    {"parallel": [{"name": "fraud-check", "activity": "work"}, {"name": "invoice", "activity": "work"}]},
    {"name": "payment", "activity": "work", "pivot": true},
    {"name": "shipment", "activity": "ship", "retry": {"initial_ms": 150, "max_attempts": 3}},
    {"name": "receipt", "activity": "work"}
]}"#;
const RETURN: &str = r#"{"name": "return", "version": 1, "queue": "shop", "steps": [
    {"name": "label", "activity": "print", "compensation": {"activity": "print"}},
    {"name": "parcel", "signal": "arrived"}
]}"#;

/// The shop's background tasks run until this value is dropped.
pub struct Shop {
    client: Client,
    tasks: JoinSet<()>,
}

impl Shop {
    /// Creates the data. The saga `order-1017` is paused, because its customer has no postcode, and `return-1` waits
    /// for a signal. One customer can't be indexed, and the consumer `warehouse` falls behind.
    pub async fn open(client: Client) -> Self {
        let mut shop = Self {
            client,
            tasks: JoinSet::new(),
        };
        shop.create_customers().await;
        shop.client
            .consumers()
            .open("warehouse", SubscribeOptions::prefix("stock/"))
            .await
            .expect("opened");
        shop.start_sagas().await;
        shop
    }

    async fn create_customers(&self) {
        let mut batch = Batch::new().then_put("customer/imported", "not JSON");
        for number in 0..120 {
            let name = format!("{} {}", FIRST_NAMES[number % 7], LAST_NAMES[number % 5]);
            let postcode = (number != 17).then(|| format!("{}", 1000 + number * 37));
            let customer =
                json!({ "name": name, "city": CITIES[number % 6], "postcode": postcode });
            batch = batch.then_put(format!("customer/{number:03}"), customer.to_string());
        }
        self.client.batch(batch).await.expect("written");
        let index = IndexSpec::new("by_city", IndexKind::Value)
            .prefix("customer/")
            .on("$.city")
            .on("$.name");
        self.client.indexes().ensure(index).await.expect("built");
    }

    async fn start_sagas(&mut self) {
        let client = self.client.clone();
        for definition in [ORDER, RETURN] {
            client
                .sagas()
                .define_json(definition)
                .await
                .expect("defined");
        }
        let worker = client
            .sagas()
            .worker("shop")
            .name("worker-1")
            .activity("work", work);
        let worker = worker.activity("print", async |_| Ok(Bytes::new()));
        let worker = worker.activity("ship", move |task| ship(client.clone(), task));
        self.tasks.spawn(async move {
            worker
                .run(CancellationToken::new())
                .await
                .expect("the worker runs")
        });
        for number in 10..20 {
            let customer = format!("customer/{number:03}");
            let input = json!({ "customer": customer, "items": [{ "product": "stock/007", "quantity": 2 }] });
            let start =
                SagaStart::new("order", format!("order-10{number}")).input(input.to_string());
            self.client
                .sagas()
                .start(start.attribute("customer", number.to_string()))
                .await
                .expect("started");
        }
        self.client
            .sagas()
            .start(SagaStart::new("return", "return-1"))
            .await
            .expect("started");
        eventually("order-1017 is paused", async || {
            match self.client.sagas().get("order-1017").await {
                Ok(saga) if saga.status == SagaStatus::Paused => Ok(()),
                other => Err(format!("{other:?}")),
            }
        })
        .await;
        self.wait_for_returns().await;
    }

    /// Writes about 100 MB. Sizes count only data that has been flushed to disk, so smaller amounts would show as 0.
    pub async fn import_archives(&self) {
        for (prefix, megabytes) in [
            ("audit", 12),
            ("delivery", 25),
            ("invoice", 40),
            ("product", 6),
            ("visit", 17),
        ] {
            for part in 0..megabytes {
                let random = || seeded::bytes(10_000);
                let put = |batch: Batch, number| {
                    batch.then_put(format!("{prefix}/{part}-{number}"), random())
                };
                self.client
                    .batch((0..100).fold(Batch::new(), put))
                    .await
                    .expect("written");
            }
        }
    }

    /// Waits until all returns wait for their parcels.
    pub async fn wait_for_returns(&self) {
        let filter = SagaFilter::all().active_step("label");
        while self
            .client
            .sagas()
            .list(filter.clone())
            .next()
            .await
            .transpose()
            .expect("listed")
            .is_some()
        {
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }

    /// Starts tasks that read and change the stock, at a rate that rises and falls.
    pub fn start_customers(&mut self, count: usize) {
        for _ in 0..count {
            let client = self.client.clone();
            let began = std::time::Instant::now();
            self.tasks.spawn(async move {
                loop {
                    let key = format!("stock/{:03}", seeded::random_range(0..PRODUCTS));
                    let value = json!({ "available": seeded::random_range(0..500), "warehouse": "Utrecht" });
                    if seeded::random_range(0..4) == 0 {
                        client.put(key, value.to_string()).await.expect("written");
                    } else {
                        client.get(key).await.expect("read");
                    }
                    let pause_s = 0.03 + 0.008 * (began.elapsed().as_secs_f64() / 7.0).sin();
                    tokio::time::sleep(Duration::from_secs_f64(pause_s)).await;
                }
            });
        }
    }
}

async fn work(_: Task) -> Result<Bytes, Failure> {
    tokio::time::sleep(Duration::from_millis(seeded::random_range(100..300))).await;
    Ok(Bytes::new())
}

async fn ship(client: Client, task: Task) -> Result<Bytes, Failure> {
    let key = task.input_json::<Value>()?["customer"]
        .as_str()
        .expect("a key")
        .to_owned();
    let record = client
        .get(&key)
        .await
        .expect("read")
        .expect("the customer exists");
    work(task).await?;
    if serde_json::from_slice::<Value>(&record.value).expect("JSON")["postcode"].is_string() {
        Ok(json!({ "carrier": "Parcelway", "parcel": 48151623 })
            .to_string()
            .into())
    } else {
        Err(Failure::new(format!("the address in {key} has no postcode")).did_nothing())
    }
}
