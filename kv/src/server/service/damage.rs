//! What damaged values mean for requests, and what a member says about them.

use std::time::Duration;

use raft::clock;
use serde::{Deserialize, Serialize};

use super::Service;
use super::parts::Monitor;
use crate::command::CommandBody;
use crate::limits::operation_bytes;
use crate::state_machine::ReadError;
use crate::state_machine::compressed::Compressed;
use crate::state_machine::copies::Copies;
use crate::store::values::Outlook;
use crate::wire::ServerReason;

/// How long a request waits for the repair of the values that it reads. That takes milliseconds if another member answers.
const REPAIR_WAIT_MAX: Duration = Duration::from_secs(2);
/// The pause before it reads them again.
const PAUSE: Duration = Duration::from_millis(20);

/// The known damage in a member's values.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ValueDamage {
    /// The number of values of which a copy is being looked for.
    pub damaged: u64,
    /// The number of values of which no member has a copy, until they are compacted.
    pub lost: u64,
    /// Whether an entry waits for one of them. The member serves no clients meanwhile.
    pub is_blocked: bool,
}

impl ValueDamage {
    /// Says what is wrong, if anything. The text follows the name of the member.
    #[must_use]
    pub fn describe(&self) -> Option<String> {
        let values = |count: u64, kind, rest| match count {
            0 => None,
            1 => Some(format!("1 {kind} value {rest}")),
            _ => Some(format!("{count} {kind} values {rest}")),
        };
        let has = [
            values(self.damaged, "damaged", "under repair"),
            values(self.lost, "lost", "without a copy on any member"),
        ];
        let has: Vec<String> = has.into_iter().flatten().collect();
        let blocked =
            if self.is_blocked { ", and serves no clients because an entry waits for one" } else { "" };
        (!has.is_empty()).then(|| format!("has {}{blocked}; its log names the keys", has.join(" and ")))
    }
}

impl Monitor<'_> {
    /// The known damage in this member's values. It asks no other member.
    #[must_use]
    pub fn value_damage(self) -> ValueDamage {
        self.service.value_damage()
    }

    /// Whether this member runs, but serves no clients until it has repaired its state or caught up. A restart would not help.
    #[must_use]
    pub fn is_behind(self) -> bool {
        self.service.local.node().is_some_and(|node| node.leadership.borrow().state_behind)
    }
}

impl Service {
    pub(super) fn value_damage(&self) -> ValueDamage {
        let Some(node) = self.local.node() else { return ValueDamage::default() };
        let stats = node.reader.value_stats();
        ValueDamage {
            damaged: stats.damaged_values,
            lost: stats.lost_values,
            is_blocked: node.reader.is_blocked(),
        }
    }

    /// Repeats a read for a short time, while it fails for a value whose repair is under way.
    pub(super) async fn after_repairs<T, F: Future<Output = Result<Result<T, ReadError>, ServerReason>>>(
        &self,
        read: impl Fn() -> F,
    ) -> Result<Result<T, ReadError>, ServerReason> {
        let (clock, mut deadline) = (&*self.local.clock, None);
        loop {
            let result = read().await?;
            let damaged =
                if let Err(ReadError::Store(error)) = &result { error.damaged_value() } else { None };
            if damaged.is_none_or(|value| value.outlook != Outlook::Sought)
                || clock.now() >= *deadline.get_or_insert_with(|| clock.now() + REPAIR_WAIT_MAX)
            {
                return Ok(result);
            }
            clock::sleep(clock, PAUSE).await;
        }
    }

    /// Whether this member leads, and must [read](Self::read_deciding) values before it proposes a command.
    pub(super) fn must_verify(&self, body: &CommandBody) -> bool {
        let CommandBody::Operate { operation, .. } = body else { return false };
        self.local.node().is_some_and(|node| node.reader.may_depend_on_files(operation))
            && self.local.leading().is_ok()
    }

    /// Refuses a command if a value that decides its effect is damaged. Its entry would hold up all later ones. Otherwise
    /// returns the copies for its entry.
    pub(super) async fn read_deciding(
        &self,
        body: &CommandBody,
        compressed: &Compressed,
    ) -> Result<Copies, ServerReason> {
        let CommandBody::Operate { caller, operation, .. } = body else { return Ok(Copies::default()) };
        let reader = &self.local.ready()?.reader;
        let read = || {
            let (reader, caller, operation) = (reader.clone(), caller.clone(), operation.clone());
            let bytes_max = self
                .local
                .options
                .requests
                .request_bytes_max
                .saturating_sub(operation_bytes(&operation) + compressed.encoded().len());
            self.local.range_workers.run(move || Ok(reader.read_deciding(&caller, &operation, bytes_max)?))
        };
        match self.after_repairs(read).await? {
            Ok(copies) => Ok(copies),
            Err(ReadError::Store(error)) => Err(self.local.fail(&error)),
            Err(ReadError::Refused(_)) => Ok(Copies::default()),
        }
    }
}
