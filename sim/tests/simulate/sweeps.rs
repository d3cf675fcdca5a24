//! Fixed seeds in every mode, so that the result depends only on the commit.

use crate::program::{Exits, json_lines, sim};

/// The number of runs in memory. The costlier kinds have a part of it.
fn seeds() -> u64 {
    let text = std::env::var("RAFTKV_SIM_SEEDS").unwrap_or_default();
    if text.is_empty() { 12 } else { text.parse().expect("RAFTKV_SIM_SEEDS must be a number") }
}

/// All runs must pass. Returns their summary.
fn sweep(arguments: &str) -> String {
    sim(&format!("run {arguments}")).exits(0)
}

#[test]
#[ignore = "ci tier"]
fn fixed_seeds_on_sled() {
    sweep(&format!("--seeds 0..{}", seeds().div_ceil(2)));
}

#[test]
#[ignore = "ci tier"]
fn fixed_seeds_in_memory_whose_explanations_name_the_true_cause() {
    sweep_and_grade_explanations(&format!("0..{}", seeds()));
}

/// At least 95 % of the causes that `raftkv why` names were active, and it names one for four in five elections and stalls.
fn sweep_and_grade_explanations(seeds: &str) {
    let summary = sweep(&format!("--seeds {seeds} --store memory"));
    let [right, wrong, unknown] = ["right", "wrong", "unknown"].map(|grade| {
        let (before, _) = summary.rsplit_once(&format!(" explanations {grade}")).expect(&summary);
        before.rsplit(' ').next().unwrap().parse::<u64>().unwrap()
    });
    assert!(right >= 19 * wrong && 4 * unknown < right + wrong, "{summary}");
}

#[test]
#[ignore = "ci tier"]
fn harsh_seeds() {
    let seeds = seeds();
    sweep(&format!("--seeds 0..{seeds} --harsh --store memory"));
    sweep(&format!("--seeds 100..{} --harsh", 100 + seeds.div_ceil(4)));
}

#[test]
#[ignore = "ci tier"]
fn seeds_with_an_operator() {
    sweep(&format!("--seeds 0..{} --operator --store memory", seeds().div_ceil(2)));
}

/// The other sweeps draw three or five nodes, and leases in some runs. `tools` runs `--leases unsafe`.
#[test]
#[ignore = "ci tier"]
fn other_modes() {
    sweep("--seeds 200..205 --leases safe --store memory");
    sweep("--seeds 225..227 --leases safe");
    sweep("--seeds 230..232 --nodes 1");
    sweep("--seeds 234..236 --nodes 2");
    sweep("--seeds 238..240 --nodes 4 --store memory");
    sweep("--seeds 241..242 --nodes 9 --store memory");
}

/// More seeds for each sweep. It leaves out those that CI runs with the default of [`seeds`].
#[test]
#[ignore = "full tier"]
fn further_seeds() {
    sweep("--seeds 6..200");
    sweep_and_grade_explanations("12..200");
    sweep("--seeds 12..100 --harsh --store memory");
    sweep("--seeds 103..200 --harsh");
    sweep("--seeds 6..150 --operator --store memory");
    sweep("--seeds 205..225 --leases safe --store memory");
    sweep("--seeds 227..230 --leases safe");
    sweep("--seeds 232..234 --nodes 1");
    sweep("--seeds 236..238 --nodes 2");
    sweep("--seeds 240..241 --nodes 4 --store memory");
    sweep("--seeds 242..243 --nodes 9 --store memory");
    repeat_in_two_processes("100..102");
    repeat_in_two_processes("103..112");
}

/// Each of these plans once broke a rule.
#[test]
#[ignore = "ci tier"]
fn regressions() {
    let files = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/regressions")).unwrap();
    let plans =
        files.map(|file| file.unwrap().path()).filter(|path| path.extension() == Some("json".as_ref()));
    sim("run --plan").args(plans).exits(0);
}

#[test]
#[ignore = "ci tier"]
fn determinism_in_two_processes() {
    repeat_in_two_processes("102..103");
}

fn repeat_in_two_processes(seeds: &str) {
    for mode in ["", "--harsh", "--store memory"] {
        sim(&format!("determinism --seeds {seeds} {mode}")).exits(0);
    }
}

#[test]
#[ignore = "ci tier"]
fn determinism_alone_and_within_a_sweep() {
    let runs = json_lines(&sweep("--seeds 3..7 --jobs 2 --json"));
    assert_eq!(runs.len(), 4);
    for within in runs {
        let seed = within["run"].as_str().unwrap();
        let alone = json_lines(&sim("one").arg(seed).exits(0)).pop().unwrap();
        assert_eq!(alone["trace_hash"].as_str().unwrap(), within["trace_hash"], "seed {seed}");
    }
}
