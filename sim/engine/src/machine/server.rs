//! The port through which simulated clients reach a node. Each connection handles one request at a time.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use raft::codec::{FrameReader, encode_frame};
use raft::core::{Reason, RequestError};
use raft::machine::raw::RawNode;
use raft::net::{BoxStream, Listener};
use serde::{Deserialize, Serialize};
use tokio::io::AsyncWriteExt;

use super::program::{Side, encoded};
use super::reference::Reference;
use crate::report::Failure;

/// The maximum size of a message.
pub(super) const FRAME_BYTES_MAX: u32 = 64 << 20;

/// A client's request.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Request {
    /// Applies the command of an operation.
    Call {
        number: u32,
        /// The last entry in the state that the client had read before.
        seen: u64,
        /// Encoded, for the old and for the new program.
        commands: [Bytes; 2],
    },
    /// Reads the whole state.
    Read,
}

/// A node's answer.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Answer {
    /// The encoded response to the command, or the encoded state; its position in the log; and the program that has encoded it.
    Done(u64, Bytes, Side),
    /// The command is too new for the cluster, and not done. Other nodes would say the same.
    Refused(String),
    /// The request was not done and never will be.
    NotDone(String),
    /// The outcome is unknown.
    Unknown(String),
}

/// A node, and the program that it runs.
#[derive(Clone)]
pub(super) struct Server {
    pub(super) node: RawNode,
    pub(super) side: Side,
    pub(super) reference: Arc<Reference>,
}

/// Serves clients while the process is running.
pub(super) async fn serve(server: Server, mut listener: Box<dyn Listener>) {
    loop {
        if let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(connection(server.clone(), stream));
        }
    }
}

async fn connection(server: Server, stream: BoxStream) {
    let (reading, mut writing) = tokio::io::split(stream);
    let mut frames = FrameReader::new(reading, FRAME_BYTES_MAX);
    while let Ok(Some(request)) = frames.read::<Request>().await {
        let mut frame = BytesMut::new();
        if let Err(error) = encode_frame(&answer(&server, request).await, FRAME_BYTES_MAX, &mut frame) {
            panic!("an answer that cannot be sent: {error}");
        }
        if writing.write_all(&frame).await.and(writing.flush().await).is_err() {
            return;
        }
    }
}

async fn answer(Server { node, side, reference }: &Server, request: Request) -> Answer {
    let Request::Call { number, seen, commands } = request else {
        return match node.catch_up().await {
            Ok(()) => node.read(|last, state| Answer::Done(last.index.0, encoded(state), *side)),
            Err(reason) => Answer::NotDone(reason.to_string()),
        };
    };
    let command = reference.calls(number, *side, commands[*side as usize].clone(), seen);
    match reference.keys.call(node, reference.test.program(*side), *side, number, command).await {
        // No command is at position 0, so the checks notice one that no node has applied.
        Ok(response) => Answer::Done(reference.place(number).unwrap_or(0), response.into(), *side),
        Err(RequestError::NotDone(Reason::Encoding(why))) => Answer::Refused(why),
        Err(RequestError::NotDone(reason)) => Answer::NotDone(reason.to_string()),
        Err(RequestError::Unknown(Reason::Encoding(why))) if !why.contains("was skipped") => {
            reference
                .report(Err(Failure::new("a caller can read its response", format!("#{number}: {why}"))));
            Answer::Unknown(why)
        }
        Err(RequestError::Unknown(reason)) => Answer::Unknown(reason.to_string()),
    }
}
