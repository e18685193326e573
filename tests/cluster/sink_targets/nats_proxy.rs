//! A proxy in front of a real nats-server. It produces the replies that otherwise need a race inside a cluster.

use std::io;
use std::sync::Arc;

use parking_lot::Mutex;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};

pub struct PublishFault {
    pub reply: Value,
    /// Whether the message reaches the stream.
    pub is_stored: bool,
}

pub struct NatsProxy {
    pub url: String,
    /// Applies to the next message for `kvorum.shop`.
    pub fault: Mutex<Option<PublishFault>>,
}

impl NatsProxy {
    pub async fn start(server: String) -> Arc<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let url = format!("nats://{}", listener.local_addr().expect("an address"));
        let proxy = Arc::new(Self {
            url,
            fault: Mutex::default(),
        });
        let shared = Arc::clone(&proxy);
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(Arc::clone(&shared).serve(client, server.clone()));
            }
        });
        proxy
    }

    async fn serve(self: Arc<Self>, mut client: TcpStream, server: String) -> io::Result<()> {
        let mut server = TcpStream::connect(server).await?;
        let (from_client, mut to_client) = client.split();
        let (mut from_server, to_server) = server.split();
        tokio::select! {
            ended = self.forward(BufReader::new(from_client), to_server) => ended,
            ended = tokio::io::copy(&mut from_server, &mut to_client) => ended.map(drop),
        }
    }

    async fn forward(
        &self,
        mut client: BufReader<ReadHalf<'_>>,
        mut server: WriteHalf<'_>,
    ) -> io::Result<()> {
        let mut line = String::new();
        while client.read_line(&mut line).await? > 0 {
            let fault = self
                .fault
                .lock()
                .take_if(|_| line.starts_with("HPUB kvorum.shop "));
            if let Some(PublishFault { reply, is_stored }) = fault {
                let words: Vec<&str> = line.split_whitespace().collect();
                let [_, subject, inbox, header_bytes, total_bytes] = words[..] else {
                    panic!("{line}")
                };
                let mut message = vec![0; total_bytes.parse::<usize>().expect("a size") + 2];
                client.read_exact(&mut message).await?;
                if is_stored {
                    server
                        .write_all(
                            format!("HPUB {subject} {header_bytes} {total_bytes}\r\n").as_bytes(),
                        )
                        .await?;
                    server.write_all(&message).await?;
                }
                let reply = reply.to_string();
                line = format!("PUB {inbox} {}\r\n{reply}\r\n", reply.len());
            }
            server.write_all(line.as_bytes()).await?;
            line.clear();
        }
        Ok(())
    }
}
