//! Copies of files, as an operator makes them.

use std::path::Path;

/// Copies a folder with all that is in it.
pub fn copy_folder(from: &Path, to: &Path) {
    std::fs::create_dir(to).expect("the copy is new");
    for file in std::fs::read_dir(from).expect("the folder exists") {
        let name = file.expect("the folder can be listed").file_name();
        if from.join(&name).is_dir() {
            copy_folder(&from.join(&name), &to.join(&name));
        } else {
            std::fs::copy(from.join(&name), to.join(&name)).expect("the file can be copied");
        }
    }
}
