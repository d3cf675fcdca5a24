//! What each member uses under load: CPU time by thread, and bytes written by cause.

use std::collections::BTreeMap;
use std::io;

use etcd::ThreadTime;
use futures_util::future::join_all;
use raft::clock::{self, RealClock};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::Host;

/// A longer page of metrics is not read.
const PAGE_BYTES_MAX: u64 = 16 << 20;
/// The row for the CPU time of the process that no known thread accounts for.
const UNATTRIBUTED: &str = "(ended threads)";

/// The counters of a member at one moment, or their growth between two moments.
#[derive(Clone, Debug, Default)]
pub(super) struct Reading {
    pub(super) endpoint: String,
    /// `raftkv` or `etcd`. `None` without metrics.
    pub(super) server: Option<&'static str>,
    pub(super) is_leader: Option<bool>,
    /// Of the whole process.
    pub(super) cpu_seconds: Option<f64>,
    pub(super) threads: BTreeMap<String, ThreadTime>,
    /// As Linux counts them.
    pub(super) written_bytes: Option<f64>,
    pub(super) written_bytes_by_cause: BTreeMap<String, f64>,
    pub(super) rss_bytes: Option<f64>,
    started_unix_seconds: Option<f64>,
    /// Why figures are missing.
    pub(super) problem: Option<String>,
}

impl Reading {
    /// Reads a page in Prometheus' text format.
    fn parse(endpoint: &str, page: &str) -> Self {
        let mut reading = Self { endpoint: endpoint.to_owned(), ..Self::default() };
        for (name, label, value) in page.lines().filter_map(parse_sample) {
            match name {
                "raftkv_version" => reading.server = Some("raftkv"),
                "etcd_server_version" => reading.server = reading.server.or(Some("etcd")),
                "etcd_server_is_leader" => reading.is_leader = Some(value > 0.0),
                "process_cpu_seconds_total" => reading.cpu_seconds = Some(value),
                "process_resident_memory_bytes" => reading.rss_bytes = Some(value),
                "process_start_time_seconds" => reading.started_unix_seconds = Some(value),
                "raftkv_thread_cpu_seconds_total" => {
                    reading.threads.entry(label.into()).or_default().cpu_seconds = value
                }
                "raftkv_threads" => reading.threads.entry(label.into()).or_default().count = value as u32,
                "raftkv_disk_written_bytes_total" => {
                    _ = reading.written_bytes_by_cause.insert(label.into(), value)
                }
                _ => {}
            }
        }
        reading
    }

    /// The growth of the counters since `before`.
    pub(super) fn since(mut self, before: &Self) -> Self {
        // The start time is computed from the clock, so it may differ by a second.
        let starts = self.started_unix_seconds.zip(before.started_unix_seconds);
        let cpu_seconds = self.cpu_seconds.zip(before.cpu_seconds).map(|(after, before)| after - before);
        if starts.is_some_and(|(after, before)| (after - before).abs() > 1.0)
            || cpu_seconds.is_some_and(|it| it < 0.0)
        {
            let problem = Some("it was restarted under load, so its counters are not comparable".to_owned());
            return Self { endpoint: self.endpoint, problem, ..Self::default() };
        }
        self.cpu_seconds = cpu_seconds;
        self.written_bytes =
            self.written_bytes.zip(before.written_bytes).map(|(after, before)| after - before);
        self.problem = self.problem.or_else(|| before.problem.clone());
        // A label may appear with its first use, so a missing one counts as 0. A missing page does not.
        if before.problem.is_some() {
            self.written_bytes_by_cause.clear();
        }
        if before.threads.is_empty() {
            self.threads.clear();
        }
        for (cause, bytes) in &mut self.written_bytes_by_cause {
            *bytes -= before.written_bytes_by_cause.get(cause).unwrap_or(&0.0);
        }
        for (name, time) in &mut self.threads {
            time.cpu_seconds -= before.threads.get(name).map_or(0.0, |time| time.cpu_seconds);
        }
        if let Some(total) = cpu_seconds.filter(|_| !self.threads.is_empty()) {
            let rest = total - self.threads.values().map(|time| time.cpu_seconds).sum::<f64>();
            // The time of each thread is rounded to a hundredth of a second, so a small rest means nothing.
            if rest > 0.01 * self.threads.values().map(|time| f64::from(time.count)).sum::<f64>() {
                self.threads.insert(UNATTRIBUTED.to_owned(), ThreadTime { cpu_seconds: rest, count: 0 });
            }
        }
        self
    }
}

/// The name of a sample, the value of its first label, and its value.
fn parse_sample(line: &str) -> Option<(&str, &str, f64)> {
    let (series, value) = line.rsplit_once(' ')?;
    let (name, labels) = series.split_once('{').unwrap_or((series, ""));
    let value = value.parse().ok().filter(|value: &f64| value.is_finite())?;
    Some((name, labels.split('"').nth(1).unwrap_or_default(), value))
}

/// Asks each member for its metrics, at its client address.
pub(super) async fn scrape(host: &dyn Host, endpoints: &[String]) -> Vec<Reading> {
    let scrape = async |endpoint: &String| {
        let page = clock::timeout(&RealClock, host.timeout(), get_metrics(host, endpoint)).await;
        match page.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
            Ok(page) => Reading::parse(endpoint, &page),
            Err(error) => {
                let problem = Some(format!("its /metrics is not available: {error}"));
                Reading { endpoint: endpoint.clone(), problem, ..Reading::default() }
            }
        }
    };
    join_all(endpoints.iter().map(scrape)).await
}

async fn get_metrics(host: &dyn Host, endpoint: &str) -> io::Result<String> {
    let mut stream = host.net().connect(endpoint).await?;
    // HTTP/1.0 has no chunks: the body ends with the connection.
    let request = format!("GET /metrics HTTP/1.0\r\nHost: {}\r\n\r\n", crate::grpc::authority(endpoint));
    stream.write_all(request.as_bytes()).await?;
    stream.flush().await?;
    let mut response = Vec::new();
    match stream.take(PAGE_BYTES_MAX).read_to_end(&mut response).await {
        // Some servers close TLS without notice.
        Err(error) if error.kind() != io::ErrorKind::UnexpectedEof => return Err(error),
        _ if response.len() as u64 == PAGE_BYTES_MAX => return Err(io::Error::other("the page is too long")),
        _ => {}
    }
    let response = String::from_utf8_lossy(&response);
    match (
        response.split(' ').nth(1).and_then(|code| code.parse::<u16>().ok()),
        response.split_once("\r\n\r\n"),
    ) {
        (Some(200), Some((_, page))) if page.ends_with('\n') => Ok(page.to_owned()),
        (Some(code), _) if code != 200 => Err(io::Error::other(format!("HTTP status {code}"))),
        _ => Err(io::Error::other("the response is not a whole page")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BEFORE: &str = "# HELP process_cpu_seconds_total 7\nprocess_cpu_seconds_total 10\nprocess_start_time_seconds 1.7e+09\n\
        raftkv_thread_cpu_seconds_total{thread=\"log reads\"} 4\nraftkv_disk_written_bytes_total{cause=\"log\"} 100\n";
    const AFTER: &str = "process_cpu_seconds_total 16\nprocess_start_time_seconds 1.7e+09\nraftkv_version{version=\"1\"} 1\n\
        etcd_server_version{server_version=\"3\"} 1\nraftkv_threads{thread=\"log reads\"} 2\nprocess_resident_memory_bytes NaN\n\
        raftkv_thread_cpu_seconds_total{thread=\"log reads\"} 7\nraftkv_thread_cpu_seconds_total{thread=\"new\"} 1\n\
        raftkv_disk_written_bytes_total{cause=\"log\"} 350\nraftkv_disk_written_bytes_total{cause=\"sled\"} 5\n}{ \"\n";

    #[test]
    fn the_load_is_charged_with_the_growth_of_the_counters() {
        let used = Reading::parse("a", AFTER).since(&Reading::parse("a", BEFORE));
        assert_eq!((used.server, used.cpu_seconds, used.rss_bytes), (Some("raftkv"), Some(6.0), None));
        let threads = used.threads.iter().map(|(name, time)| (name.as_str(), time.cpu_seconds, time.count));
        assert_eq!(Vec::from_iter(threads), [(UNATTRIBUTED, 2.0, 0), ("log reads", 3.0, 2), ("new", 1.0, 0)]);
        assert_eq!(
            Vec::from_iter(used.written_bytes_by_cause),
            [("log".into(), 250.0), ("sled".into(), 5.0)]
        );
    }

    #[test]
    fn there_are_no_figures_after_a_restart_or_without_a_first_page() {
        let unread = Reading { problem: Some("refused".to_owned()), ..Reading::default() };
        for before in [Reading::parse("a", &BEFORE.replace("1.7e", "1.6e")), unread] {
            let used = Reading::parse("a", AFTER).since(&before);
            assert!(used.problem.is_some() && used.cpu_seconds.is_none(), "{used:?}");
            assert!(used.threads.is_empty() && used.written_bytes_by_cause.is_empty(), "{used:?}");
        }
    }
}
