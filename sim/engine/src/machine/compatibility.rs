//! Checks after each command of the old version that the new program could take over there.
//!
//! A cluster shows a mistake only if a member restarts at the right moment, and then only that two members differ. These
//! experiments need no luck, and name the cause:
//!
//! 1. Until the switch, the new program runs the old version. It must load the old state, and do exactly the same.
//! 2. The conversion must keep every field.
//! 3. A caller cannot know on which side of the switch its command lands. So the new version must read an old command, and do
//!    to the old fields what the old version does.

use raft::machine::raw::{AppliedCommand, ApplyError, Instance, Misfit, UnknownFields};
use rmpv::Value;

use super::leaves::{Converted, leaves, parse};
use super::program::{Effect, Program, Test, encoded, lines};
use crate::report::Failure;

const SNAPSHOT: &str = "the old snapshot does not load";
const EFFECT: &str = "an old command has another effect now";
const LOST: &str = "a field is lost";
const UNREADABLE: &str = "a command cannot be read";

/// How many of the values that a command has changed are followed through the conversion, and how many others.
const CHANGED_MAX: usize = 6;
const UNCHANGED_MAX: usize = 2;

const NEEDS_VERSION: &str = "Keep the old type as it is, give the new one a higher `Machine::VERSION`, and convert the \
                             state in `Machine::previous`.";
const NOT_THE_OLD_TYPE: &str = "The type in `Machine::previous` must be the old one, unchanged.";

/// One command of the old version.
pub(super) struct OldStep<'a> {
    pub(super) test: &'a Test,
    pub(super) old: &'a Program,
    pub(super) before: &'a Instance,
    pub(super) applied: &'a AppliedCommand,
    pub(super) effect: &'a Effect,
}

fn rule_of(misfit: &Misfit, otherwise: &'static str) -> &'static str {
    if matches!(misfit, Misfit::UnknownField { .. }) { LOST } else { otherwise }
}

/// If both programs have the same version, nothing keeps a new command from an old member.
pub(super) fn check_new_command(test: &Test, command: &[u8]) -> Result<(), Failure> {
    let Some(old) = test.old.as_ref().filter(|old| old.version() == test.new.version()) else {
        return Ok(());
    };
    let Err(misfit) = old.versions.newest().read_command(command) else { return Ok(()) };
    let command = lines([("command", (test.new.show_command)(command))]);
    let text =
        format!("an old member stops at this command of the new program: {misfit}. {NEEDS_VERSION}{command}");
    Err(Failure::new(rule_of(&misfit, UNREADABLE), text))
}

impl OldStep<'_> {
    pub(super) fn check(&self) -> Result<(), Failure> {
        self.same_version()?;
        if self.test.new.version() == self.old.version() {
            return Ok(());
        }
        self.next_version()
    }

    fn failure(&self, rule: &str, why: String, new: Option<(&str, String)>) -> Failure {
        let old = [
            ("old state", (self.old.show_state)(self.before)),
            ("command", (self.old.show_command)(&self.applied.command)),
            ("old program", self.effect.show(self.old)),
        ];
        Failure::new(rule, format!("{why}{}", lines(old.into_iter().chain(new))))
    }

    /// The new program's code for the old version.
    fn same_version(&self) -> Result<(), Failure> {
        let (new, version) = (&self.test.new, self.old.version());
        let advice = if new.version() == version { NEEDS_VERSION } else { NOT_THE_OLD_TYPE };
        let code = new.versions.get(version).map_err(|why| self.failure(SNAPSHOT, why, None))?;
        let load = |state: &Instance| {
            code.load(&encoded(state), UnknownFields::Refuse).map_err(|misfit| {
                let why = format!("the new program cannot load the old state: {misfit}. {advice}");
                self.failure(rule_of(&misfit, SNAPSHOT), why, None)
            })
        };
        let (before, _) = (load(self.before)?, load(&self.effect.after)?);
        let effect = Effect::of(before, self.applied).map_err(|error| self.not_applied(&error, advice))?;
        if let Err(misfit) = self.old.versions.newest().load(&encoded(&effect.after), UnknownFields::Refuse) {
            let why = format!("an old member cannot load a snapshot of the new program: {misfit}. {advice}");
            return Err(self.failure(rule_of(&misfit, SNAPSHOT), why, None));
        }
        if effect.is(self.effect, self.old) {
            return Ok(());
        }
        let why = format!("old and new members apply it differently, so some of them would stop. {advice}");
        let program = if new.version() == version { new } else { self.old };
        Err(self.failure(EFFECT, why, Some(("new program", effect.show(program)))))
    }

    fn not_applied(&self, error: &ApplyError, advice: &str) -> Failure {
        let (rule, why) = match error {
            ApplyError::Misfit(misfit) => {
                (rule_of(misfit, UNREADABLE), format!("cannot read the old command: {misfit}"))
            }
            ApplyError::Panicked(panic) => (EFFECT, format!("panics: {panic}")),
            other => (EFFECT, format!("fails: {other:?}")),
        };
        self.failure(rule, format!("the new program {why}. {advice}"), None)
    }

    /// The conversion, and the new version's code.
    fn next_version(&self) -> Result<(), Failure> {
        let (new, version) = (&self.test.new, self.old.version());
        let view = |state| new.view(Some(state)).map_err(|why| self.failure(SNAPSHOT, why, None));
        let (before, converted) = (view(self.before)?, view(&self.effect.after)?);
        let convert_state = |state: &[u8]| {
            let state = new.versions.get(version).ok()?.load(state, UnknownFields::Refuse).ok()?;
            Some(encoded(&new.versions.upgrade(state, new.version()).ok()?).into())
        };
        let Some(state) = Converted::new(&encoded(&self.effect.after), &convert_state) else { return Ok(()) };
        let mut followed = Vec::new();
        for (path, is_changed) in self.paths(&state) {
            let targets = state.targets(&path);
            if is_changed && targets.as_ref().is_some_and(Vec::is_empty) {
                let name = field_name(&path);
                let why = format!(
                    "the conversion in `Machine::previous` ignores `{path}` of the old state. Carry it over, or add \
                     `intended = [\"{name}\"]` to the test."
                );
                return Err(self.failure(LOST, why, Some(("converted", (new.show_state)(&converted)))));
            }
            followed.push((path, targets));
        }

        let name = command_name(&self.applied.command);
        if self.test.intended.contains(&name.as_str()) {
            return Ok(());
        }
        let advice = format!(
            "A caller cannot know which version applies its command. Keep what the old command does and add a new one, or add \
             `intended = [\"{name}\"]` to the test."
        );
        let effect = Effect::of(before, self.applied).map_err(|error| self.not_applied(&error, &advice))?;
        let actual = leaves(&encoded(&effect.after));
        let differs =
            followed.iter().find(|(path, targets)| state.contradicts(path, targets.as_deref(), &actual));
        let what = match differs {
            Some((path, _)) if !path.is_empty() => format!("`{path}`"),
            Some(_) => "the state".to_owned(),
            None if self.response_differs(&effect) => "the response".to_owned(),
            None => return Ok(()),
        };
        let why = format!("{what} differs between version {version} and {}. {advice}", new.version());
        Err(self.failure(EFFECT, why, Some(("new version", effect.show(new)))))
    }

    /// The leaves of the state to follow, and whether the command has changed each.
    fn paths(&self, after: &Converted<'_>) -> Vec<(String, bool)> {
        let before = leaves(&encoded(self.before));
        let is_checked = |path: &&String| !path.split('.').any(|name| self.test.intended.contains(&name));
        let (changed, unchanged): (Vec<_>, Vec<_>) = after
            .old_leaves
            .keys()
            .filter(is_checked)
            .partition(|path| before.get(*path) != after.old_leaves.get(*path));
        // Other ones for each command.
        let some = |paths: Vec<&String>, most: usize, is_changed| {
            let first = self.applied.index as usize * most % paths.len().max(1);
            Vec::from_iter(
                paths
                    .iter()
                    .cycle()
                    .skip(first)
                    .take(most.min(paths.len()))
                    .map(|path| ((*path).clone(), is_changed)),
            )
        };
        [some(changed, CHANGED_MAX, true), some(unchanged, UNCHANGED_MAX, false)].concat()
    }

    fn response_differs(&self, new: &Effect) -> bool {
        let convert = |response: &[u8]| {
            let convert = || self.test.new.versions.upgrade_response(self.old.version(), response).ok();
            // A varied response may be one that the conversion rightly does not expect.
            std::panic::catch_unwind(std::panic::AssertUnwindSafe(convert)).ok()?
        };
        let Some(old) = Converted::new(&self.effect.response, &convert) else { return true };
        let actual = leaves(&new.response);
        old.old_leaves
            .keys()
            .take(CHANGED_MAX)
            .any(|path| old.contradicts(path, old.targets(path).as_deref(), &actual))
    }
}

/// The last name in a path that is no number.
fn field_name(path: &str) -> &str {
    path.rsplit('.').find(|name| name.parse::<i128>().is_err()).unwrap_or(path)
}

/// The name of a command's variant.
fn command_name(command: &[u8]) -> String {
    let command = parse(command);
    let name = match &command {
        Value::Map(entries) if entries.len() == 1 => entries[0].0.as_str(),
        // With `#[serde(tag = ..)]`, the variant comes first.
        Value::Map(entries) => entries.first().and_then(|(_, tag)| tag.as_str()),
        other => other.as_str(),
    };
    name.filter(|name| name.starts_with(char::is_uppercase)).unwrap_or("command").to_owned()
}
