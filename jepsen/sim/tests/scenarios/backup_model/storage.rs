//! Object storage in memory that counts its requests, fails on demand, and loses or changes files.

use std::sync::Arc;
use std::time::Duration;

use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use kvorum_backup_tool::BackupLocation;
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{
    CopyOptions, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore,
    ObjectStoreExt, PutMultipartOptions, PutOptions, PutPayload, PutResult, Result,
};
use parking_lot::Mutex;

#[derive(Clone, Copy, Debug)]
pub enum Damage {
    Deleted,
    Truncated,
    /// One bit is changed, so the size stays the same.
    Altered,
}

pub const DAMAGES: [Damage; 3] = [Damage::Deleted, Damage::Truncated, Damage::Altered];

#[derive(Debug, Default)]
pub struct Controls {
    pub requests: usize,
    /// How many more steps succeed before one fails. A request has one step before its effect, and one after it.
    pub steps_until_failure: Option<usize>,
    pub refuses_writes: bool,
    /// Whether listings lack ETags, which disables the fingerprints of chains.
    pub hides_versions: bool,
}

#[derive(Clone, Debug, Default)]
pub struct TestStorage {
    files: Arc<InMemory>,
    pub controls: Arc<Mutex<Controls>>,
}

impl TestStorage {
    pub fn location(&self) -> BackupLocation {
        BackupLocation::in_store(Arc::new(self.clone()))
    }

    /// Returns separate storage with the same files and versions.
    pub fn fork(&self) -> Self {
        Self {
            files: Arc::new(self.files.fork()),
            controls: Arc::default(),
        }
    }

    pub async fn paths(&self) -> Vec<Path> {
        let paths = self.files.list(None).map_ok(|file| file.location);
        paths.try_collect().await.expect("listed")
    }

    pub async fn damage(&self, path: &Path, damage: Damage) {
        let file = self.files.get(path).await.expect("it exists");
        let mut content = Vec::from(file.bytes().await.expect("read"));
        let at = rand::random_range(0..content.len().max(1));
        match (damage, content.get_mut(at)) {
            (Damage::Deleted, _) | (_, None) => {
                return self.files.delete(path).await.expect("deleted");
            }
            (Damage::Truncated, _) => content.truncate(at),
            (Damage::Altered, Some(byte)) => *byte ^= 0x80,
        }
        self.files.put(path, content.into()).await.expect("written");
    }

    /// Gives a file a new version with the same content.
    pub async fn rewrite(&self, path: &Path) {
        self.files.copy(path, path).await.expect("copied");
    }

    async fn request<T>(&self, effect: impl Future<Output = Result<T>>) -> Result<T> {
        self.controls.lock().requests += 1;
        self.step().await?;
        let result = effect.await;
        self.step().await?;
        result
    }

    /// Takes some time, so that a command can be killed here.
    async fn step(&self) -> Result<()> {
        tokio::time::sleep(Duration::from_millis(1)).await;
        let remaining = &mut self.controls.lock().steps_until_failure;
        let fails = *remaining == Some(0);
        *remaining = remaining.and_then(|steps| steps.checked_sub(1));
        if fails { Err(outage()) } else { Ok(()) }
    }
}

fn outage() -> object_store::Error {
    object_store::Error::Generic {
        store: "test",
        source: "the storage is down".into(),
    }
}

impl std::fmt::Display for TestStorage {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("the test's storage")
    }
}

#[async_trait::async_trait]
impl ObjectStore for TestStorage {
    async fn put_opts(
        &self,
        path: &Path,
        payload: PutPayload,
        options: PutOptions,
    ) -> Result<PutResult> {
        if self.controls.lock().refuses_writes {
            return Err(outage());
        }
        self.request(self.files.put_opts(path, payload, options))
            .await
    }

    async fn put_multipart_opts(
        &self,
        path: &Path,
        options: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        self.request(self.files.put_multipart_opts(path, options))
            .await
    }

    async fn get_opts(&self, path: &Path, options: GetOptions) -> Result<GetResult> {
        self.request(self.files.get_opts(path, options)).await
    }

    fn delete_stream(
        &self,
        paths: BoxStream<'static, Result<Path>>,
    ) -> BoxStream<'static, Result<Path>> {
        let storage = self.clone();
        let delete = move |path: Path| {
            let storage = storage.clone();
            async move {
                storage.request(storage.files.delete(&path)).await?;
                Ok(path)
            }
        };
        paths.and_then(delete).boxed()
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        let (storage, prefix) = (self.clone(), prefix.cloned());
        let listing = async move {
            let list = async { storage.files.list(prefix.as_ref()).try_collect().await };
            let mut files: Vec<ObjectMeta> = storage.request(list).await?;
            if storage.controls.lock().hides_versions {
                for file in &mut files {
                    file.e_tag = None;
                }
            }
            Result::<_>::Ok(futures::stream::iter(files).map(Ok))
        };
        futures::stream::once(listing).try_flatten().boxed()
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.request(self.files.list_with_delimiter(prefix)).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.request(self.files.copy_opts(from, to, options)).await
    }
}
