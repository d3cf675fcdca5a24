//! A simulated client's connection to the cluster.

use std::time::Duration;

use bytes::BytesMut;
use raft::clock::{SharedClock, timeout};
use raft::codec::{FrameReader, encode_frame};
use raft::net::SharedNet;
use tokio::io::AsyncWriteExt;

use super::server::{Answer, FRAME_BYTES_MAX, Request};
use crate::env::time::VirtualTime;
use crate::random::Random;

/// How long a client waits before it tries the next node.
const PAUSE_NS: u64 = 20_000_000;

pub(super) struct Client {
    pub(super) clock: SharedClock,
    pub(super) net: SharedNet,
    pub(super) time: VirtualTime,
    pub(super) random: Random,
    /// The nodes that it uses.
    pub(super) nodes: Vec<u8>,
    pub(super) timeout_ns: u64,
}

impl Client {
    /// Tries random nodes until one answers or time runs out. A request is repeated only if it was definitely not done.
    pub(super) async fn perform(&mut self, request: &Request) -> Answer {
        let end_ns = self.time.now_ns() + self.timeout_ns;
        let mut last = "no node was reached".to_owned();
        while self.time.now_ns() < end_ns {
            let node = *self.random.pick(&self.nodes);
            match self.attempt(node, request).await {
                Some(Answer::NotDone(reason)) => last = reason,
                Some(answer) => return answer,
                None => {}
            }
            self.time.sleep(PAUSE_NS).await;
        }
        Answer::NotDone(last)
    }

    /// Sends the request to one node. `None` if the node was definitely not reached.
    async fn attempt(&self, node: u8, request: &Request) -> Option<Answer> {
        let wait = Duration::from_nanos(self.timeout_ns);
        let address = format!("n{node}:client");
        let stream = timeout(&*self.clock, wait / 4, self.net.connect(&address)).await.ok()?.ok()?;
        let (reading, mut writing) = tokio::io::split(stream);
        let mut frame = BytesMut::new();
        if let Err(error) = encode_frame(request, FRAME_BYTES_MAX, &mut frame) {
            panic!("a request that cannot be sent: {error}");
        }
        let mut frames = FrameReader::new(reading, FRAME_BYTES_MAX);
        let exchange = async {
            writing.write_all(&frame).await.ok()?;
            writing.flush().await.ok()?;
            frames.read::<Answer>().await.ok()?
        };
        // Once the first byte was sent, the request may have been done.
        let answer = timeout(&*self.clock, wait, exchange).await.ok().flatten();
        Some(answer.unwrap_or_else(|| Answer::Unknown("no answer".to_owned())))
    }
}
