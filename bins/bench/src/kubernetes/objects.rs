//! Keys and values that resemble the objects of a Kubernetes cluster.
//!
//! A value is a list of field names that all objects of its kind share, with ids of the object in between. zstd compresses
//! a pod to a third, and a small object to half.

use bytes::Bytes;
use raft::core::SplitMix64;

use crate::random_bytes;

const FIELDS: &str = "metadata name namespace labels annotations ownerReferences apiVersion kind controller managedFields \
    manager operation fieldsType spec containers image ports containerPort protocol env valueFrom secretKeyRef resources \
    limits requests cpu memory volumeMounts mountPath readOnly livenessProbe httpGet path periodSeconds securityContext \
    tolerations effect status conditions lastTransitionTime reason phase podIP restartCount";

/// An id has this many hexadecimal digits. One begins every [`ID_EVERY_BYTES`].
const ID_BYTES: usize = 32;
const ID_EVERY_BYTES: usize = 112;
const NAMESPACES: u64 = 100;
/// The prefix of Kubernetes' keys.
pub(super) const REGISTRY: &str = "/registry/";

/// A kind of object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// The heartbeat of a node. It is an object, and no lease of the store.
    Lease,
    Pod,
    Node,
    Event,
}

impl Kind {
    pub(super) const ALL: [Self; 4] = [Self::Lease, Self::Pod, Self::Node, Self::Event];

    const fn resource(self) -> &'static str {
        match self {
            Self::Lease => "leases",
            Self::Pod => "pods",
            Self::Node => "minions",
            Self::Event => "events",
        }
    }

    /// The first key of this kind, and the first after it.
    pub(super) fn bounds(self, root: &str) -> (Bytes, Bytes) {
        let bound = |last: char| format!("{root}{}{last}", self.resource()).into();
        (bound('/'), bound('0'))
    }

    /// The order of keys is unrelated to that of their numbers.
    pub(super) fn key(self, root: &str, number: u64) -> Bytes {
        let name = SplitMix64::new(number).next_u64();
        format!("{root}{}/namespace-{:02}/object-{name:016x}", self.resource(), number % NAMESPACES).into()
    }

    /// How many objects of this kind a node of the cluster has from the start.
    pub(super) const fn per_node(self) -> u64 {
        match self {
            Self::Lease | Self::Node => 1,
            Self::Pod => 30,
            Self::Event => 0,
        }
    }

    pub(super) const fn value_bytes(self, pod_bytes: u32) -> usize {
        match self {
            Self::Lease => 900,
            Self::Pod => pod_bytes as usize,
            Self::Node => 30 << 10,
            Self::Event => 1 << 10,
        }
    }
}

/// The size of the values of one node of the cluster, with its pods.
pub(super) fn bytes_per_node(pod_bytes: u32) -> u64 {
    Kind::ALL.iter().map(|kind| kind.per_node() * kind.value_bytes(pod_bytes) as u64).sum()
}

/// Makes values.
pub(super) struct Values {
    /// What the objects of each kind share.
    templates: [Vec<u8>; 4],
    is_random: bool,
}

impl Values {
    pub(super) fn new(pod_bytes: u32, is_random: bool) -> Self {
        let (fields, mut random) = (FIELDS.split(' ').collect::<Vec<_>>(), SplitMix64::new(0));
        let mut field = || fields[random.below(fields.len() as u64) as usize];
        let templates = Kind::ALL.map(|kind| {
            let entries = std::iter::repeat_with(|| format!(r#""f:{}":{{"f:{}":{{}}}},"#, field(), field()));
            entries.flat_map(String::into_bytes).take(kind.value_bytes(pod_bytes)).collect()
        });
        Self { templates, is_random }
    }

    /// A new version of an object. Versions differ in their first id.
    pub(super) fn of(&self, kind: Kind, number: u64, random: &mut SplitMix64) -> Bytes {
        let template = &self.templates[kind as usize];
        if self.is_random {
            return random_bytes(random, template.len());
        }
        let (mut value, mut of_object) = (template.clone(), SplitMix64::derived(number, kind as u64));
        for (position, part) in value.chunks_mut(ID_EVERY_BYTES).enumerate() {
            let source = if position == 0 { &mut *random } else { &mut of_object };
            let mut id = u128::from(source.next_u64()) << 64 | u128::from(source.next_u64());
            for digit in part.iter_mut().take(ID_BYTES) {
                (*digit, id) = (b"0123456789abcdef"[id as usize % 16], id >> 4);
            }
        }
        value.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_of_an_object_differ_little_unless_they_are_random() {
        let mut random = SplitMix64::new(1);
        let mut differences = |is_random, numbers: [u64; 2]| {
            let values = Values::new(10_000, is_random);
            let [one, other] = numbers.map(|number| values.of(Kind::Pod, number, &mut random));
            assert_eq!((one.len(), other.len()), (10_000, 10_000));
            one.iter().zip(&other).filter(|(one, other)| one != other).count()
        };
        assert!((1..=ID_BYTES).contains(&differences(false, [7, 7])));
        assert!((2_500..3_000).contains(&differences(false, [7, 8])));
        assert!(differences(true, [7, 7]) > 9_900);
    }
}
