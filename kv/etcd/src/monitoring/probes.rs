//! The pages for operators and load balancers.

use http::{Method, Request, Response, StatusCode};
use kv::client::Consistency;
use kv::command::{KeyRange, Range};
use kv::internal::health::{Ability, Obstacle};
use kv::internal::own_health;
use kv::server::Api;
use serde_json::json;
use tonic::body::Body;

use super::metrics::{self, Metrics};
use super::ui::Ui;
use crate::ETCD_VERSION;
use crate::gateway::text;
use crate::services::{health, maintenance};

/// What `/livez` and `/readyz` check. Each check also has a page of its own, such as `/readyz/linearizable_read`.
const LIVE: &[&str] = &["serializable_read"];
const READY: &[&str] = &["data_corruption", "serializable_read", "linearizable_read", "non_learner"];
/// For a load balancer before two sites. `/readyz` leaves it out, because a standby is ready too.
const WRITES: (&str, &[&str]) = ("/readyz/takes_writes", &["linearizable_read", "takes_writes"]);

/// Health, version and metrics endpoints, and the page at `/ui`.
pub(crate) struct Probes {
    api: Api,
    metrics: Metrics,
    ui: Ui,
}

impl Probes {
    pub(crate) fn new(api: Api, metrics: Metrics, client_scheme: &'static str) -> Self {
        Self { api: health::for_checks(&api), metrics, ui: Ui::new(api, client_scheme) }
    }

    /// Whether the page is a health check. Those wait for no client.
    pub(crate) fn is_probe(path: &str) -> bool {
        path == "/health" || checks(path).is_some()
    }

    /// `/ui` shows keys, so it is served only if `has_gateway`: where the keys can be read as JSON anyway.
    pub(crate) async fn answer(&self, request: &Request<()>, has_gateway: bool) -> Response<Body> {
        let (method, path) = (request.method(), request.uri().path());
        if method == Method::OPTIONS {
            return text(StatusCode::OK, "");
        }
        if Ui::owns(path) {
            if has_gateway {
                return self.ui.answer(request).await;
            }
            let reason =
                "/ui is served only at the URLs for clients, and not with --enable-grpc-gateway=false\n";
            return text(StatusCode::NOT_FOUND, reason);
        }
        let checks = checks(path);
        let is_known = checks.is_some() || matches!(path, "/version" | "/health" | "/metrics");
        if is_known && method != Method::GET && method != Method::HEAD {
            return text(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed\n");
        }
        let query = request.uri().query().unwrap_or_default();
        if let Some(checks) = checks {
            return self.probe(path, checks, query).await;
        }
        match path {
            "/version" => self.version(),
            "/health" => self.health(query).await,
            "/metrics" => metrics::page(self.metrics.text(&self.api).await),
            _ => text(StatusCode::NOT_FOUND, "404 page not found\n"),
        }
    }

    fn version(&self) -> Response<Body> {
        let cluster = ETCD_VERSION.rsplit_once('.').map_or(ETCD_VERSION, |(cluster, _)| cluster);
        let cluster = format!("{cluster}.0");
        let version =
            json!({ "etcdserver": ETCD_VERSION, "etcdcluster": cluster, "storage": crate::STORAGE_VERSION });
        let mut response = text(StatusCode::OK, version.to_string());
        let json = http::HeaderValue::from_static("application/json");
        response.headers_mut().insert(http::header::CONTENT_TYPE, json);
        response
    }

    /// Whether this member's health lets it serve clients. A read would wait instead, and then report only a timeout.
    fn serves(&self) -> Result<(), String> {
        match own_health(&self.api).why_not_serving() {
            None => Ok(()),
            Some(Obstacle::Blocked) if let Some(damage) = self.damage() => Err(damage),
            Some(obstacle) => Err(format!("this member {obstacle}")),
        }
    }

    /// Whether this member can answer a read. Only a real one shows that it reaches a majority.
    async fn reads(&self, consistency: Consistency) -> Result<(), String> {
        self.serves()?;
        let range = Range { count_only: true, ..Range::of(KeyRange::Key("health".into())) };
        self.api.data().range(range, consistency).await.map(|_| ()).map_err(|error| error.to_string())
    }

    /// Whether this member can answer a read and no member has an alarm.
    async fn reads_without_alarm(&self, consistency: Consistency) -> Result<(), String> {
        let has_alarm = if consistency == Consistency::Serializable {
            self.reads(consistency).await?;
            !maintenance::known_alarms(&self.api, &self.api.monitor().status().await).is_empty()
        } else {
            // This is a read too.
            !maintenance::alarmed(&self.api).await.map_err(|error| error.message().to_owned())?.is_empty()
        };
        if has_alarm { Err("ALARM NOSPACE".to_owned()) } else { Ok(()) }
    }

    fn damage(&self) -> Option<String> {
        self.api.monitor().value_damage().describe().map(|damage| format!("this member {damage}"))
    }

    async fn health(&self, query: &str) -> Response<Body> {
        let serializable = query.contains("serializable=true");
        let consistency = crate::messages::convert::consistency(serializable);
        let health = own_health(&self.api);
        let has_leader = self.api.monitor().member_state().leader.is_some();
        let reason = if serializable && !health.can(Ability::Serve) {
            // The serializable check is a liveness probe, and a restart would not help.
            None
        } else if !serializable && !has_leader && !health.has(Obstacle::Blocked) {
            Some("RAFT NO LEADER".to_owned())
        } else if let Err(why) = self.serves() {
            Some(why)
        } else if let Some(why) = self.api.monitor().health_obstacle().filter(|_| !serializable) {
            Some(why.to_owned())
        } else if query.contains("exclude=NOSPACE") {
            self.reads(consistency).await.err()
        } else {
            self.reads_without_alarm(consistency).await.err()
        };
        let status = if reason.is_none() { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
        // All members may lack the same value. If that failed the check, no client would get the others.
        let (is_healthy, reason) = (reason.is_none(), reason.or_else(|| self.damage()));
        let page = json!({ "health": is_healthy.to_string(), "reason": reason.unwrap_or_default() });
        text(status, page.to_string())
    }

    async fn probe(&self, path: &str, checks: &[&str], query: &str) -> Response<Body> {
        let has = |option: &str| query.split('&').any(|given| given == option);
        let is_verbose = query.split('&').any(|given| given.split('=').next() == Some("verbose"));
        let (mut status, mut results) = (StatusCode::OK, String::new());
        // The page of a single check runs it in any case.
        for check in checks.iter().filter(|check| path.ends_with(*check) || !has(&format!("exclude={check}")))
        {
            let health = own_health(&self.api);
            let checked = match *check {
                // A restart would only begin the repair or the catching up again.
                "serializable_read" if path.starts_with("/livez") && !health.can(Ability::Serve) => Ok(()),
                "data_corruption" if health.has(Obstacle::Blocked) && self.damage().is_some() => {
                    self.serves()
                }
                "linearizable_read" => self.reads(Consistency::Linearizable).await,
                "serializable_read" => self.reads(Consistency::Serializable).await,
                "non_learner" => self.api.monitor().role_obstacle().map_or(Ok(()), |why| Err(why.to_owned())),
                "takes_writes" if !self.api.follow().takes_writes() => Err(kv::follow::NO_WRITES.to_owned()),
                "takes_writes" if health.has(Obstacle::AwaitsVoter) => {
                    Err(format!("this member {}", Obstacle::AwaitsVoter))
                }
                _ => Ok(()),
            };
            match checked {
                Ok(()) => results.push_str(&format!("[+]{check} ok\n")),
                Err(reason) => {
                    status = StatusCode::SERVICE_UNAVAILABLE;
                    results.push_str(&format!("[-]{check} failed: {reason}\n"));
                }
            }
        }
        match status {
            StatusCode::OK if is_verbose => text(status, results + "ok\n"),
            StatusCode::OK => text(status, "ok\n"),
            _ => text(status, results),
        }
    }
}

/// The checks of a page.
fn checks(path: &str) -> Option<&'static [&'static str]> {
    if path == WRITES.0 {
        return Some(WRITES.1);
    }
    let (all, rest) = match path.strip_prefix("/livez") {
        Some(rest) => (LIVE, rest),
        None => (READY, path.strip_prefix("/readyz")?),
    };
    if rest.is_empty() {
        return Some(all);
    }
    let check = all.iter().position(|check| rest.strip_prefix('/') == Some(check))?;
    all.get(check..=check)
}
