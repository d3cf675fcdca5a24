//! The suites that all test targets are divided into, and the README's test command.

use crate::runner::Suite;
use crate::shell::{Result, Run, command};
use crate::tier::Tier;
use crate::{cargo, releases, tools};

/// The arguments of `cargo test` for these targets of the simulator's build.
macro_rules! simulated {
    ($targets:literal) => {
        concat!("--config .cargo/madsim.toml --profile sim -p raftkv-sim ", $targets)
    };
}

/// What `cargo test` builds for the simulator in CI.
pub(crate) const QUICK_SIMULATOR: &str = simulated!("--test simulate");

/// The targets of `cargo test`. They wait about as long as they compute.
pub(crate) const DEFAULT: Suite = Suite { targets: "", jobs: 3, prepare: || tools::browser().map(|()| None) };

/// They wait more than they compute.
pub(crate) const PROCESSES: Suite =
    Suite { targets: "--test processes", jobs: 3, prepare: || tools::browser().map(|()| None) };

/// They bound the pauses of writes, so they run alone.
pub(crate) const UPGRADE: Suite =
    Suite { targets: "--test rolling_upgrade", jobs: 1, prepare: || releases::build().map(|()| None) };

pub(crate) const HELM: Suite =
    Suite { targets: "--test helm", jobs: 2, prepare: || tools::kubernetes().map(Some) };

/// Their crates share one target directory.
pub(crate) const LIBRARY: Suite = Suite {
    targets: "--test tutorial --test service",
    jobs: 1,
    prepare: || releases::unpack().map(|()| None),
};

/// A sweep uses all cores by itself, but the tests of the tools do not.
pub(crate) const SWEEPS: Suite = Suite {
    targets: simulated!("--test parts --test simulate --test locks --test bank --test upgrade"),
    jobs: 2,
    prepare: || Ok(None),
};

/// The unit tests of both crates of the simulator.
pub(crate) const SIMULATOR_UNITS: Suite =
    Suite { targets: simulated!("-p raftkv-sim-engine --lib"), jobs: 1, prepare: || Ok(None) };

pub(crate) fn build() -> Result {
    cargo::build_tests(DEFAULT.targets)?;
    cargo::build_tests(&[PROCESSES, UPGRADE, HELM, LIBRARY].map(|suite| suite.targets).join(" ")).map(drop)
}

pub(crate) fn build_simulator() -> Result {
    cargo::build_tests(SWEEPS.targets).map(drop)
}

/// The README's command.
pub(crate) fn test(arguments: &[String]) -> Result {
    tools::browser()?;
    let mut test = command("cargo test --locked --no-fail-fast");
    if Tier::of_this_task() == Tier::Ci {
        // The sweeps need the optimised simulator anyway, and its runs are the same.
        test.env("RAFTKV_SIM_OPTIMISED", "1");
    }
    test.env_remove(Tier::VARIABLE).args(arguments).run()
}

pub(crate) fn golden() -> Result {
    command("cargo test --test consensus golden::").env("RAFTKV_UPDATE", "1").run()
}
