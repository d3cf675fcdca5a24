//! Runs a simulation as a test of the user's crate.
//!
//! `cargo test` compiles the test normally, and then it cannot simulate. So it builds itself again for the simulator,
//! in a target directory of its own, and runs the result. That program has all commands of `raftkv-sim`.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use raft::machine::{Machine, Node};

use crate::cli::program;
#[cfg(not(madsim))]
use crate::cli::rebuild::{Features, rebuild};
use crate::machine::outside::Fake;
#[cfg(madsim)]
use crate::machine::program::{Program, Test};
use crate::machine::{Check, CheckFinal, CheckTimer, Draw, Outside, StartTasks, Step, Timer};
use crate::random::Random;

/// The variable with the command to run instead of the default one, such as `replay 17`.
const COMMAND: &str = "RAFTKV_SIM";
/// The variable with the number of ordinary runs, if it is not 100.
const SEEDS: &str = "RAFTKV_SIM_SEEDS";

/// Where a test is. The macro [`test!`](crate::test) fills this in.
#[derive(Clone, Copy, Debug)]
pub struct Place {
    /// The directory of the package.
    pub package: &'static str,
    /// The name of the test's target.
    pub target: &'static str,
    /// The module of the test function.
    pub module: &'static str,
    /// The directory that cargo provides for the test's files.
    pub scratch: &'static str,
}

impl Place {
    /// The path of the test function, as the test program shows it.
    fn function(&self) -> String {
        match self.module.split_once("::") {
            Some((_, module)) => format!("{module}::simulation"),
            None => "simulation".to_owned(),
        }
    }
}

/// Runs a simulation with these two closures of [`test!`](crate::test).
pub fn run<M: Machine>(
    place: &Place,
    draw: impl Fn(&mut Random, &M) -> M::Command + Send + Sync + 'static,
    check: impl Fn(&Step<'_, M>) + Send + Sync + 'static,
) {
    Service::new(draw).check(check).run(place);
}

/// The same with a check for timers.
#[doc(hidden)]
pub fn run_with_timer<M: Machine>(
    place: &Place,
    draw: impl Fn(&mut Random, &M) -> M::Command + Send + Sync + 'static,
    check: impl Fn(&Step<'_, M>) + Send + Sync + 'static,
    check_timer: impl Fn(&Timer<'_, M>) + Send + Sync + 'static,
) {
    Service::new(draw).check(check).timer(check_timer).run(place);
}

/// The arguments of [`test!`](crate::test). Each named one has a method of that name. `T` is the fake of the outside service.
#[doc(hidden)]
pub struct Service<M: Machine, T = ()> {
    draw: Draw<M>,
    check: Check<M>,
    timer: CheckTimer<M>,
    fake: Arc<Fake<T>>,
    tasks: Option<Arc<StartTasks>>,
    final_check: Option<Box<CheckFinal>>,
}

impl<M: Machine> Service<M> {
    pub fn new(draw: impl Fn(&mut Random, &M) -> M::Command + Send + Sync + 'static) -> Self {
        Self {
            draw: Box::new(draw),
            check: Box::new(|_| {}),
            timer: Box::new(|_| {}),
            fake: Fake::new(|| ()),
            tasks: None,
            final_check: None,
        }
    }

    pub fn outside<T>(self, create: fn() -> T) -> Service<M, T> {
        let Self { draw, check, timer, tasks, final_check, .. } = self;
        assert!(tasks.is_none() && final_check.is_none(), "write `outside` before `tasks` and `finally`");
        Service { draw, check, timer, fake: Fake::new(create), tasks, final_check }
    }
}

impl<M: Machine, T: Send + 'static> Service<M, T> {
    pub fn check(self, check: impl Fn(&Step<'_, M>) + Send + Sync + 'static) -> Self {
        Self { check: Box::new(check), ..self }
    }

    pub fn timer(self, check: impl Fn(&Timer<'_, M>) + Send + Sync + 'static) -> Self {
        Self { timer: Box::new(check), ..self }
    }

    pub fn tasks<F: Future<Output = ()> + 'static>(
        self,
        start: impl Fn(Node<M>, Outside<T>) -> F + Send + Sync + 'static,
    ) -> Self {
        let fake = Arc::clone(&self.fake);
        let tasks: Arc<StartTasks> = Arc::new(move |node, link| {
            Box::pin(start(raft::internal::typed_node(node), Outside { fake: Arc::clone(&fake), link }))
        });
        Self { tasks: Some(tasks), ..self }
    }

    pub fn finally(self, check: impl Fn(&M, &T) + Send + Sync + 'static) -> Self {
        let fake = Arc::clone(&self.fake);
        let final_check: Box<CheckFinal> = Box::new(move |state| {
            check(state.downcast().expect("a new cluster begins at the newest version"), &fake.lock());
        });
        Self { final_check: Some(final_check), ..self }
    }

    pub fn run(self, place: &Place) {
        #[cfg(madsim)]
        {
            let Self { draw, check, timer, tasks, final_check, .. } = self;
            let draw = Arc::new(draw);
            let shared = Arc::clone(&draw);
            let on_pods = Some(crate::machine::OnPods::new::<M>(move |random, state| shared(random, state)));
            let new = Program::new(Some(Box::new(move |random, state| draw(random, state))), check, timer);
            run_here(place, Test { old: None, new, intended: &[], on_pods, tasks, final_check });
        }
        run_commands(place, &default_commands());
    }
}

/// The arguments of [`upgrade_test!`](crate::upgrade_test).
#[doc(hidden)]
#[cfg_attr(not(madsim), expect(dead_code, reason = "used only in the simulation"))]
pub struct Upgrade<Old: Machine, New: Machine> {
    old: Draw<Old>,
    new: Option<Draw<New>>,
    check: Check<New>,
    intended: &'static [&'static str],
}

impl<Old: Machine, New: Machine> Upgrade<Old, New> {
    pub fn new(draw: impl Fn(&mut Random, &Old) -> Old::Command + Send + Sync + 'static) -> Self {
        const { assert!(Old::VERSION <= New::VERSION, "the old type has a higher version than the new one") };
        Self { old: Box::new(draw), new: None, check: Box::new(|_| {}), intended: &[] }
    }

    pub fn new_commands(
        self,
        draw: impl Fn(&mut Random, &New) -> New::Command + Send + Sync + 'static,
    ) -> Self {
        Self { new: Some(Box::new(draw)), ..self }
    }

    pub fn check(self, check: impl Fn(&Step<'_, New>) + Send + Sync + 'static) -> Self {
        Self { check: Box::new(check), ..self }
    }

    pub fn intended(self, intended: &'static [&'static str]) -> Self {
        Self { intended, ..self }
    }

    pub fn run(self, place: &Place) {
        #[cfg(madsim)]
        {
            let old = Some(Program::new(Some(self.old), Box::new(|_| {}), Box::new(|_| {})));
            let new = Program::new(self.new, self.check, Box::new(|_| {}));
            run_here(
                place,
                Test { old, new, intended: self.intended, on_pods: None, tasks: None, final_check: None },
            );
        }
        run_commands(place, &default_commands()[..1]);
    }
}

/// The commands that `cargo test` runs first. The seeds are fixed, so the same code always gives the same result. The test of an upgrade
/// has only the first.
fn default_commands() -> [String; 3] {
    let text = std::env::var(SEEDS).unwrap_or_default();
    let seeds: u64 = match text.parse() {
        Ok(seeds @ 1..) => seeds,
        _ if text.is_empty() => 100,
        _ => panic!("{SEEDS} must be a number above 0, and is {text:?}"),
    };
    [
        format!("run --seeds 0..{seeds}"),
        format!("run --seeds 0..{} --harsh", seeds.div_ceil(5)),
        format!("run --seeds 0..{} --operator", seeds.div_ceil(20)),
    ]
}

/// Builds the test for the simulator, and runs it with each command.
fn run_commands(place: &Place, defaults: &[String]) {
    let (program, features) = build(place);
    // The test harness succeeds if no test has that name.
    let listed = std::process::Command::new(&program).args([&place.function(), "--exact", "--list"]).output();
    assert!(
        listed.is_ok_and(|list| String::from_utf8_lossy(&list.stdout).contains("simulation: test")),
        "the simulator's build of {} lacks this test: look for a `cfg` that leaves it out",
        place.target
    );
    for command in commands(place, defaults) {
        let mut simulation = program::command_of_test(&program, &place.function());
        simulation.env(program::FEATURES, &features);
        match simulation.args(command).current_dir(place.package).status() {
            Ok(status) if status.success() => {}
            Ok(_) => {
                panic!("the simulation found a failure: see above for its cause and the command to replay it")
            }
            Err(error) => panic!("cannot run {}: {error}", program.display()),
        }
    }
}

/// The command in the environment. Without one, the fixed seeds and then the plans that `shrink` has written.
fn commands(place: &Place, defaults: &[String]) -> Vec<Vec<OsString>> {
    let words = |text: &str| text.split_whitespace().map(OsString::from).collect();
    if let Ok(command) = std::env::var(COMMAND) {
        return vec![words(&command)];
    }
    let mut commands: Vec<_> = defaults.iter().map(String::as_str).map(words).collect();
    let directory = Path::new(place.package).join(program::regressions(place.target));
    // There is no such directory before the first failure.
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let mut plans: Vec<_> = entries.map(|entry| entry.path().into_os_string()).collect();
    if !plans.is_empty() {
        plans.sort();
        commands.push(["run".into(), "--plan".into()].into_iter().chain(plans).collect());
    }
    commands
}

/// Runs the command that another process of this program asks for.
#[cfg(madsim)]
fn run_here(place: &Place, test: Test) {
    let own: Vec<_> = std::env::args_os().skip_while(|argument| argument != "--").collect();
    if own.is_empty() {
        return;
    }
    program::set_test(&place.function(), place.target);
    let app = crate::machine::app::MachineApp::new(test);
    let code = super::commands::run_app_with_steps(own, Arc::new(app), crate::machine::app::STEPS);
    // The test harness would print its own result.
    std::process::exit(code.into());
}

/// The test, built for the simulator, and the options that choose its features.
#[cfg(madsim)]
fn build(_: &Place) -> (PathBuf, String) {
    (std::env::current_exe().unwrap_or_default(), String::new())
}

/// Builds the test for the simulator. Returns the program, and the options that choose its features.
#[cfg(not(madsim))]
fn build(place: &Place) -> (PathBuf, String) {
    let options = Features::of_this_test().options();
    let target_dir = Path::new(place.scratch).parent().unwrap_or(Path::new("target")).join("madsim");
    (rebuild(Path::new(place.package), place.target, &options, &target_dir), options.join(" "))
}

/// Simulates clusters that replicate a [`Machine`], as a test.
///
/// Write it in a file of its own below `tests/`, one for each type:
///
/// ```ignore
/// use counter::Counter;
///
/// raftkv_sim::test!(Counter, |random| random.range(1..10));
/// ```
///
/// `cargo test` then builds the crate for the simulator, and runs a hundred simulated clusters. Twenty harsh runs follow, which
/// damage any file of any member, and five with self-healing members whose operator errs. `RAFTKV_SIM_SEEDS=10` runs a tenth of
/// each kind. The arguments are:
///
/// 1. The type.
/// 2. A closure that draws a command. With a second parameter, it also gets the state that the client read last:
///    `|random, queue| …`. That state may be old, as in a real service.
/// 3. Optionally, a closure that checks each `machine::Step` and panics if it is wrong.
///
/// These can follow, by name:
///
/// | argument | meaning |
/// |---|---|
/// | `timer = \|timer\| …` | Checks each `machine::Timer`, as the third argument checks each command. |
/// | `outside = Provider::default` | Creates your fake of a service outside the cluster. Write it before the next two. Without it, the fake is `()`. |
/// | `tasks = async \|node, outside\| …` | Your async code. It starts with each process of each member, and crashes with it. It gets the member's [`Node`], and an [`Outside`] that reaches the fake. It can use tokio's `spawn`, timers and channels, but no sockets, files or threads. |
/// | `finally = \|state, fake\| …` | Checks the end of a run. It is repeated after the faults until it does not panic, so it can say what must happen eventually. |
///
/// ```ignore
/// raftkv_sim::test!(
///     Bank,
///     |random| Command::Pay { cents: random.range(1..100) },
///     outside = BTreeMap::<u64, u64>::new,
///     tasks = async |node, provider| {
///         let send = async |id, cents| provider.call(move |sent| drop(sent.insert(id, cents))).await;
///         node.while_leading(|| pay_out(&node, &send)).await;
///     },
///     finally = |bank, sent| assert_eq!(sent.values().sum::<u64>(), bank.paid, "each payout was sent"),
/// );
/// ```
///
/// If a run fails, the output names the cause, and the command that replays the run. If all pass, it names what they have not reached.
#[macro_export]
macro_rules! test {
    ($machine:ty, |$random:pat_param| $command:expr $(, $($checks:tt)*)?) => {
        $crate::test!($machine, |$random, _| $command $(, $($checks)*)?);
    };
    ($machine:ty, |$random:pat_param, $state:pat_param| $command:expr $(, $name:ident = $value:expr)* $(,)?) => {
        #[test]
        fn simulation() {
            $crate::cli::test::Service::<$machine>::new(|$random, $state| $command)
                $(.$name($value))*
                .run(&$crate::place!());
        }
    };
    ($machine:ty, |$random:pat_param, $state:pat_param| $command:expr, $check:expr $(, $name:ident = $value:expr)* $(,)?) => {
        $crate::test!($machine, |$random, $state| $command, check = $check $(, $name = $value)*);
    };
}

/// Simulates the upgrade of a service from one [`Machine`] to the next, as a test.
///
/// ```ignore
/// raftkv_sim::upgrade_test!(v1::Counter => v2::Counter, |random| random.range(1..10));
/// ```
///
/// A hundred clusters begin with the old type. Their members restart with the new one while faults happen, and some go back.
/// The test checks all that [`test!`](crate::test) does, and names these mistakes: an old command has another effect now, the
/// old snapshot does not load, a field is lost. The arguments are:
///
/// 1. The types.
/// 2. A closure that draws a command of the old type, as for `test!`.
/// 3. Optionally, a closure that draws a command of the new type.
/// 4. Optionally, `check = |step| …`, for each `machine::Step` of the new version.
/// 5. Optionally, `intended = ["cache", "Reset"]`: the fields that the conversion may drop, and the commands that may change.
#[macro_export]
macro_rules! upgrade_test {
    (
        $old:ty => $new:ty,
        |$old_random:pat_param $(, $old_state:pat_param)?| $old_command:expr
        $(, |$new_random:pat_param $(, $new_state:pat_param)?| $new_command:expr)?
        $(, check = $check:expr)?
        $(, intended = [$($name:expr),* $(,)?])?
        $(,)?
    ) => {
        #[test]
        fn simulation() {
            $crate::cli::test::Upgrade::<$old, $new>::new(|$old_random, _state| {
                $(let $old_state = _state;)?
                $old_command
            })
            $(.new_commands(|$new_random, _state| {
                $(let $new_state = _state;)?
                $new_command
            }))?
            $(.check($check))?
            $(.intended(&[$($name),*]))?
            .run(&$crate::place!());
        }
    };
}

/// The [`Place`] of the test that contains it.
#[doc(hidden)]
#[macro_export]
macro_rules! place {
    () => {
        $crate::cli::test::Place {
            package: env!("CARGO_MANIFEST_DIR"),
            target: env!("CARGO_CRATE_NAME"),
            module: module_path!(),
            scratch: env!("CARGO_TARGET_TMPDIR", "the tests of raftkv_sim only work in a file below tests/"),
        }
    };
}
