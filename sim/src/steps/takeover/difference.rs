//! Names the keys in which the two sides differ. The product compares only hashes, which lead to no cause.

use std::collections::BTreeMap;
use std::ops::Range;

use etcd::proto::etcdserverpb::RangeRequest;
use etcd::proto::etcdserverpb::kv_client::KvClient;

use super::Operator;
use super::sites::{NEW, OLD};

const KEYS_MAX: usize = 3;

impl Operator {
    /// The end of a failure's message. `None` if the keys are equal, or a side does not answer.
    pub(super) async fn differing_keys(&mut self) -> Option<String> {
        let revision = self.report(OLD).await.ok()?.revision.min(self.report(NEW).await.ok()?.revision);
        let old = self.versions(OLD, revision as i64).await?;
        let new = self.versions(NEW, revision as i64).await?;
        let keys = old.keys().chain(new.keys().filter(|key| !old.contains_key(*key)));
        let describe = |key: &String| {
            let [old, new] = [&old, &new].map(|side| side.get(key).map_or("missing", String::as_str));
            (old != new).then(|| format!("{key:?} is {old} on the old side, and {new} on the new one"))
        };
        let lines: Vec<String> = keys.filter_map(describe).take(KEYS_MAX).collect();
        (!lines.is_empty()).then(|| format!("; at revision {revision}, {}", lines.join("; ")))
    }

    /// Describes the version of each key.
    async fn versions(&mut self, site: Range<usize>, revision: i64) -> Option<BTreeMap<String, String>> {
        let all = RangeRequest {
            key: "\0".into(),
            range_end: "\0".into(),
            revision,
            serializable: true,
            ..RangeRequest::default()
        };
        let channel = self.member_of(site);
        let pairs = self.client.call(KvClient::new(channel).range(all)).await.ok()?.kvs;
        let described = pairs.into_iter().map(|pair| {
            let version = format!(
                "version {} of revision {} ({} bytes, lease {:x})",
                pair.version,
                pair.mod_revision,
                pair.value.len(),
                pair.lease
            );
            (String::from_utf8_lossy(&pair.key).into_owned(), version)
        });
        Some(described.collect())
    }
}
