//! The header `grpc-timeout`: how long a client waits for its answer.

use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use http::HeaderMap;
use kv::server::Api;
use tonic::Status;

/// Longer timeouts count as this one, which no clock overflows with.
const TIMEOUT_MAX: Duration = Duration::from_secs(10 * 365 * 24 * 3600);

/// Completes with the error for a request when its time is over. Never, if it has no timeout.
pub(crate) type Deadline = BoxFuture<'static, Status>;

/// Starts the time of a request.
pub(crate) fn start(api: &Api, headers: &HeaderMap) -> Result<Deadline, Status> {
    let Some(text) = headers.get("grpc-timeout") else { return Ok(std::future::pending().boxed()) };
    let timeout = text.to_str().ok().and_then(parse).ok_or_else(|| {
        Status::invalid_argument("grpc-timeout must be a number and one of H, M, S, m, u and n, such as 5S")
    })?;
    Ok(api.sleep(timeout).map(|()| Status::deadline_exceeded("context deadline exceeded")).boxed())
}

/// Runs `call` until the deadline.
pub(crate) async fn before<T>(deadline: &mut Deadline, call: impl Future<Output = T>) -> Result<T, Status> {
    tokio::select! {
        biased;
        result = call => Ok(result),
        status = deadline => Err(status),
    }
}

fn parse(text: &str) -> Option<Duration> {
    let (number, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let number: u64 = number.parse().ok()?;
    let timeout = match unit {
        "H" => Duration::from_secs(number.saturating_mul(3600)),
        "M" => Duration::from_secs(number.saturating_mul(60)),
        "S" => Duration::from_secs(number),
        "m" => Duration::from_millis(number),
        "u" => Duration::from_micros(number),
        "n" => Duration::from_nanos(number),
        _ => return None,
    };
    Some(timeout.min(TIMEOUT_MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_letter_is_the_unit() {
        for text in ["1H", "60M", "3600S", "3600000m", "3600000000u", "3600000000000n"] {
            assert_eq!(parse(text), Some(Duration::from_secs(3600)), "{text}");
        }
        assert_eq!(parse("18446744073709551615H"), Some(TIMEOUT_MAX));
        for text in ["", "S", "5", "5s", "-1S", "1.5S", "5µ"] {
            assert_eq!(parse(text), None, "{text}");
        }
    }
}
