//! The commands in the `console` blocks of a page, with the output that the page shows for each.

use crate::shell::Result;

/// A line that begins with `$ `, and the lines after it.
pub(crate) struct Step {
    pub(crate) command: String,
    /// `...` stands for any text.
    pub(crate) shown: String,
}

pub(crate) fn steps(page: &str) -> Vec<Step> {
    let blocks = page.split("```console").skip(1).filter_map(|rest| rest.split("\n```").next());
    let step = |text: &str| {
        let (command, shown) = text.split_once('\n').unwrap_or((text, ""));
        Step { command: command.to_owned(), shown: shown.to_owned() }
    };
    blocks.flat_map(|block| block.split("\n$ ").skip(1)).map(step).collect()
}

impl Step {
    /// Fails unless the page shows this standard output.
    pub(crate) fn expect(&self, output: &str) -> Result {
        if matches(&self.shown, output) {
            return Ok(());
        }
        Err(format!("`{}` printed\n{output}\nbut the page shows\n{}", self.command, self.shown).into())
    }
}

fn matches(shown: &str, output: &str) -> bool {
    let parts: Vec<&str> = shown.split("...").map(str::trim).collect();
    let [first, middle @ .., last] = &parts[..] else { return output.trim() == shown.trim() };
    let start = output.trim().strip_prefix(first);
    let rest = middle.iter().fold(start, |rest, part| Some(rest?.split_once(part)?.1));
    rest.is_some_and(|rest| rest.ends_with(last))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_dots_stand_for_other_output() {
        let page =
            "```console\n$ a &\n$ b\nfirst ...\nlast\n```\n$ prose\n```console\n$ c\n...\nx\n...\n```\n";
        let [a, b, c] = &steps(page)[..] else { panic!("the page has three commands") };
        assert_eq!([&a.command, &b.command, &c.command], ["a &", "b", "c"]);
        for (step, right, wrong) in [
            (a, "", "error"),
            (b, "first 1\nlast\n", "error\nfirst 1\nlast"),
            (b, "first\n2\nlast", "first 1\nlast\nerror"),
            (c, "x", "y"),
        ] {
            assert!(step.expect(right).is_ok(), "{right}");
            assert!(step.expect(wrong).is_err(), "{wrong}");
        }
    }
}
