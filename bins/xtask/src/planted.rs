//! Checks that the planted bugs are found. If they were not, a passing simulation would prove nothing.

use crate::shell::{Result, Run, command};

pub(crate) fn run() -> Result {
    command("bash .ci/canary").run()
}
