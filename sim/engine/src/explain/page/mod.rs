//! An HTML page that shows a whole run: a lane for each node and client, messages, roles, faults, operations and the
//! violation.
//!
//! The page is one file and loads nothing from the network. Its script draws only what is visible at the current zoom
//! level, so that it can handle a hundred thousand events. The data is embedded as JSON: columns of numbers and a
//! table of strings.

mod data;

use crate::explain::Timeline;

const SHELL: &str = include_str!("page.html");
const STYLE: &str = include_str!("page.css");
const SCRIPT: [&str; 4] =
    [include_str!("model.js"), include_str!("draw.js"), include_str!("panes.js"), include_str!("page.js")];

/// The page of a run. `run` is the seed or the path of the plan, and `reproduce` the command that runs the simulation
/// again.
pub fn html(timeline: &Timeline, run: &str, reproduce: &str) -> String {
    let data = serde_json::to_string(&data::Data::of(timeline, run, reproduce)).expect("the data is JSON");
    // In a script element, only its end tag and comments need escaping.
    let data = data.replace("</", "<\\/").replace("<!--", "<\\u0021--");
    // The data comes last, because it may contain the other marks.
    let page = SHELL.replace("/*STYLE*/", STYLE).replace("/*SCRIPT*/", &SCRIPT.concat());
    page.replace("/*DATA*/", &data)
}
