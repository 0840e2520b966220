//! Checks that the imports between the modules of the crate run one way.

use std::fs;
use std::path::{Path, PathBuf};

/// The modules, from the lowest to the highest. A module may import only earlier ones.
const LAYERS: [&str; 19] = [
    "pool",
    "clock",
    "options",
    "stats",
    "failure",
    "schedule",
    "pace",
    "members",
    "subscriptions",
    "record",
    "outbox",
    "jobs",
    "limit",
    "progress",
    "handlers",
    "group",
    "catalog",
    "rounds",
    "coordinator",
];

#[test]
fn no_module_imports_a_higher_one() {
    let src = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let mut faults = Vec::new();
    for file in files_in(&src) {
        let path = file.strip_prefix(&src).unwrap();
        let module = Path::new(path.iter().next().unwrap()).file_stem().unwrap().to_str().unwrap();
        if module == "lib" {
            continue;
        }
        let own = layer_of(module).unwrap_or_else(|| panic!("add the module `{module}` to LAYERS"));
        for import in imports(&fs::read_to_string(&file).unwrap()) {
            // An unknown name is an export of lib.rs, which can hide a higher module.
            if layer_of(import).is_none_or(|layer| layer > own) {
                faults.push(format!("{} imports crate::{import}", path.display()));
            }
        }
    }
    assert!(faults.is_empty(), "{faults:#?}");
}

fn layer_of(module: &str) -> Option<usize> {
    LAYERS.iter().position(|layer| *layer == module)
}

/// The name after each `crate::` outside comments.
fn imports(source: &str) -> impl Iterator<Item = &str> {
    let code = source.lines().filter(|line| !line.trim_start().starts_with("//"));
    let paths = code.flat_map(|line| line.split("crate::").skip(1));
    paths.filter_map(|path| path.split(|c: char| !c.is_alphanumeric() && c != '_').next())
}

fn files_in(folder: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    paths.flat_map(|path| if path.is_dir() { files_in(&path) } else { vec![path] }).collect()
}
