//! The imports between the modules of a folder run one way. A module may name only those before it in the order.

use std::path::{Path, PathBuf};

use crate::sources::root;

#[test]
fn modules_of_control_import_only_lower_ones() {
    let order = "sync host platform timing ids audit config settings waiting local_node peer raft disk gossip liveness \
                 steward forming parts report server calls launch";
    assert_order("node/control/src", order.split_whitespace(), Tests::Exempt);
}

#[test]
fn modules_of_group_import_only_lower_ones() {
    let order = "pool clock options stats failure schedule pace throttle members subscriptions record outbox jobs limit \
                 progress handlers group catalog rounds coordinator";
    assert_order("node/group/src", order.split_whitespace(), Tests::Checked);
}

#[test]
fn modules_of_coordinator_import_only_lower_ones() {
    assert_documented_order("node/group/src/coordinator", "mod.rs");
}

#[test]
fn modules_of_shard_import_only_lower_ones() {
    assert_documented_order("node/shard/src", "lib.rs");
}

#[test]
fn modules_of_node_import_only_lower_ones() {
    assert_documented_order("node/src", "lib.rs");
}

#[test]
fn imports_are_found_behind_super_and_in_nested_lists() {
    let code = "use super::{own::{A, B as _}, super::{high::C, self}};\n\
                use crate::{other::D, top::{low::*, Export}};\n\
                // crate::top::comment\n\
                pub(in crate::top) fn call() { super::super::inline::call(); }";
    let names = imports(code, &["top", "middle", "file"], &["top"]);
    assert_eq!(names, ["middle", "middle", "high", "self", "low", "Export", "inline"]);
}

/// Whether the order also binds the tests in the folder.
#[derive(Clone, Copy, PartialEq)]
enum Tests {
    Checked,
    Exempt,
}

/// Takes the order from the table in one file of the folder.
fn assert_documented_order(folder: &str, file: &str) {
    let docs = std::fs::read_to_string(root().join(folder).join(file)).unwrap();
    let order = docs.lines().filter_map(|line| line.strip_prefix("//! | `")?.split('`').next());
    assert_order(folder, order, Tests::Checked);
}

/// Checks the modules of a crate's `src`, or of any folder below it. The folder's own `lib.rs` or `mod.rs` may name all of them.
fn assert_order<'a>(folder: &str, order: impl Iterator<Item = &'a str>, tests: Tests) {
    let order: Vec<&str> = order.collect();
    let parent: Vec<&str> = folder.split('/').skip_while(|name| *name != "src").skip(1).collect();
    let mut faults = Vec::new();
    for file in files_in(&root().join(folder)) {
        let path = file.strip_prefix(root().join(folder)).unwrap();
        let inner = module_of(path);
        let Some(top) = inner.first().copied().filter(|top| *top != "lib") else { continue };
        let is_test = inner.iter().any(|name| *name == "tests" || name.ends_with("_tests"));
        if is_test && tests == Tests::Exempt {
            continue;
        }
        let rank = order.iter().position(|known| *known == top);
        let allowed = &order[..=rank.unwrap_or_else(|| panic!("add `{top}` to the order of {folder}"))];
        let text = std::fs::read_to_string(&file).unwrap();
        let (product, inline_tests) = text.split_once("#[cfg(test)]\nmod tests {").unwrap_or((&text, ""));
        let mut module = [parent.as_slice(), inner.as_slice()].concat();
        let mut names = imports(product, &module, &parent);
        if tests == Tests::Checked {
            module.push("tests");
            names.extend(imports(inline_tests, &module, &parent));
        }
        // A name that is no module is an export of lib.rs or mod.rs, which can hide a higher module.
        names.retain(|name| !allowed.contains(&name.as_str()));
        faults.extend(names.iter().map(|name| format!("{} imports {name}", path.display())));
    }
    assert!(faults.is_empty(), "{folder}: {faults:#?}");
}

/// The path of the module in a Rust file, from the folder on.
fn module_of(file: &Path) -> Vec<&str> {
    let names = file.iter().map(|name| name.to_str().unwrap().trim_end_matches(".rs"));
    names.filter(|name| *name != "mod").collect()
}

/// The names that the code of `module` takes from `parent`. Both are paths from the crate's root.
fn imports(source: &str, module: &[&str], parent: &[&str]) -> Vec<String> {
    let lines: Vec<&str> = source.lines().filter(|line| !line.trim_start().starts_with("//")).collect();
    // A visibility imports nothing.
    let code = lines.join("\n").replace("pub(in crate::", "pub(in ");
    let mut paths = Vec::new();
    let mut rest = code.as_str();
    while let Some(start) = ["crate::", "super::"].into_iter().filter_map(|word| rest.find(word)).min() {
        rest = read_paths(&rest[start..], module.to_vec(), &mut paths);
    }
    let inner_paths = paths.iter().filter_map(|path| path.strip_prefix(parent));
    inner_paths.map(|path| path.first().map_or("self", |name| name).to_owned()).collect()
}

/// Reads one path or one list of paths, which continue `path`. Adds them to `paths`, and returns the code behind them.
fn read_paths<'a>(code: &'a str, mut path: Vec<&'a str>, paths: &mut Vec<Vec<&'a str>>) -> &'a str {
    if let Some(mut list) = code.strip_prefix('{') {
        loop {
            list = list.trim_start_matches([',', ' ', '\n']);
            if let Some(rest) = list.strip_prefix('}') {
                return rest;
            }
            let rest = read_paths(list, path.clone(), paths);
            list = &rest[rest.find([',', '}']).unwrap()..];
        }
    }
    let rest = code.trim_start_matches(|it: char| it.is_alphanumeric() || it == '_' || it == '*');
    match code.strip_suffix(rest).unwrap() {
        "crate" => path.clear(),
        "super" => _ = path.pop(),
        name => path.push(name),
    }
    if let Some(rest) = rest.strip_prefix("::") {
        return read_paths(rest, path, paths);
    }
    paths.push(path);
    rest
}

/// The Rust files in a folder and below it.
fn files_in(folder: &Path) -> Vec<PathBuf> {
    let paths = std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    let files = paths.flat_map(|path| if path.is_dir() { files_in(&path) } else { vec![path] });
    files.filter(|file| file.extension().is_some_and(|it| it == "rs")).collect()
}
