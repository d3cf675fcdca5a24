//! Checks that a command with an invalid zstd frame, as a faulty member could forward it, changes nothing and stops no node.

use kv::command::{Command, CommandBody, Operation, Put, Response};
use kv::version::ClusterVersion;

use super::StoreSteps;
use crate::explain::Site;
use crate::random::Random;
use crate::report::Failure;
use crate::simulation::SECOND;
use crate::workload::view::KvView;

const PER_MILLE: u32 = 100;
const KEY: &str = "e/invalid";

/// 100 times `x`.
const FRAME: [u8; 10] = [0x28, 0xB5, 0x2F, 0xFD, 0x20, 100, 0x23, 0x03, 0x00, b'x'];

/// The payload of an entry whose frame has a wrong checksum, and perhaps a wrong length, number or content.
fn payload(random: &mut Random) -> Vec<u8> {
    let value_bytes = *random.pick(&[&[100][..], &[99], &[0xFF, 0xFF, 0xFF, 0xFF, 0x0F]]);
    let mut frame = FRAME;
    frame[*random.pick(&[0, 4, 5, 6, 9])] ^= *random.pick(&[0, 1, 0x80]);
    let frames = [&[*random.pick(&[0, 0, 1])], value_bytes, &[0; 4], &[FRAME.len() as u8], &frame].concat();
    let command = Command::encode_body(0, &CommandBody::of(Operation::Put(Put::new(KEY, ""))));
    [&[9, frames.len() as u8], &frames[..], &command].concat()
}

impl StoreSteps<'_> {
    pub(super) async fn invalid_frame(&self) -> Result<(), Failure> {
        let mut random = Random::stream(self.context.seed, "invalid frame");
        let Some(leader) = self.cluster.leader().filter(|_| random.chance(PER_MILLE)) else { return Ok(()) };
        let Some(view) = self.cluster.view(leader) else { return Ok(()) };
        let KvView { reader, raft, .. } = KvView::of(&*view);
        if reader.cluster_version() < ClusterVersion::V4 {
            return Ok(());
        }
        self.note(&format!("n{leader} proposes a command with an invalid frame"));
        let (raft, payload) = (raft.clone(), payload(&mut random));
        drop(view);
        let proposed = tokio::spawn(async move { raft.propose(payload.into()).await });
        let end_ns = self.context.time.now_ns() + SECOND;
        self.wait("time passes", 2 * SECOND, || {
            proposed.is_finished() || self.context.time.now_ns() >= end_ns
        })
        .await?;
        if proposed.is_finished()
            && let Ok(Ok(response @ Response::Done { .. })) = proposed.await
        {
            let text = format!("a put with an invalid frame is answered with {response:?}");
            return Err(Failure::new("an invalid frame is refused", text).at(Site::on(leader).key(KEY)));
        }
        Ok(())
    }
}
