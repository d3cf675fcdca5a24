//! A bank on three members, with an HTTP API. `README.md` shows how to run it.

mod bank;
mod outbox;

use std::error::Error;
use std::fs::OpenOptions;
use std::io::Write;

use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::routing::{get, post};
use axum::{Json, Router};
use bank::{Bank, BookingId, Command, Refusal, Request};
use raft::machine::{Healing, KeyError, Node};
use raftkv_tls::TlsFiles;

const USAGE: &str = "usage: bank NAME HTTP_ADDRESS NAME=PEER_ADDRESS...";

type Answer<T> = Result<Json<T>, (StatusCode, String)>;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [name, http_address, members @ ..] = &arguments[..] else { return Err(USAGE.into()) };
    let members: Option<Vec<_>> = members.iter().map(|member| member.split_once('=')).collect();
    let healing = Healing::new(name, format!("data/{name}"), members.ok_or(USAGE)?);
    let tls = raftkv_tls::environment(TlsFiles::new("member.pem", "member.key", "ca.pem"))?;
    let node =
        Node::<Bank>::start_healing_with(healing, tls, None).await.map_err(|error| error.to_string())?;

    let routes =
        Router::new().route("/bookings", post(book)).route("/bank", get(show)).with_state(node.clone());
    let listener = tokio::net::TcpListener::bind(http_address).await?;
    tokio::select! {
        biased;
        served = axum::serve(listener, routes) => served?,
        () = outbox::run(&node, send_payout) => {}
    }
    Err(node.stopped().await.to_string().into())
}

/// A client repeats its request with the same key, at any member, until the status is not 503.
async fn book(
    State(node): State<Node<Bank>>,
    headers: HeaderMap,
    Json(request): Json<Request>,
) -> Answer<Result<BookingId, Refusal>> {
    let key = headers.get("Idempotency-Key").and_then(|key| key.to_str().ok()).unwrap_or_default();
    node.call_with_key(key, Command::Request(request)).await.map(Json).map_err(|error| {
        let status = match error {
            KeyError::Invalid => StatusCode::BAD_REQUEST,
            KeyError::Reused => StatusCode::UNPROCESSABLE_ENTITY,
            KeyError::OtherVersion { .. } => StatusCode::CONFLICT,
            KeyError::Full | KeyError::Request(_) => StatusCode::SERVICE_UNAVAILABLE,
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        };
        (status, error.to_string())
    })
}

async fn show(State(node): State<Node<Bank>>) -> Answer<Bank> {
    let bank = node.read(Bank::clone).await;
    bank.map(Json).map_err(|reason| (StatusCode::SERVICE_UNAVAILABLE, reason.to_string()))
}

/// The file `payouts` stands in for a payment provider.
async fn send_payout(payout: BookingId, cents: u64) -> bool {
    let file = OpenOptions::new().create(true).append(true).open("payouts");
    file.and_then(|mut file| file.write_all(format!("{payout} {cents}\n").as_bytes())).is_ok()
}
