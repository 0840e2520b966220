//! The imports between the modules of this crate run one way.

use std::path::Path;

/// A module may name only those before it.
const ORDER: &str = "sync host platform timing ids audit config settings waiting local_node peer raft disk gossip liveness \
                     steward forming parts report server calls launch";

#[test]
fn each_module_imports_only_lower_ones() {
    let order: Vec<&str> = ORDER.split_whitespace().collect();
    for entry in std::fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("src")).unwrap() {
        let path = entry.unwrap().path();
        let module = path.file_stem().unwrap().to_str().unwrap();
        if !["lib", "tests"].contains(&module) {
            let rank =
                order.iter().position(|known| *known == module).unwrap_or_else(|| panic!("{module} has no rank"));
            check(&path, &order[..=rank], 1);
        }
    }
}

/// `depth` is the number of `super::` that lead from the file or folder to the crate's root.
fn check(path: &Path, allowed: &[&str], depth: usize) {
    if path.is_dir() {
        for inner in std::fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path()) {
            check(&inner, allowed, depth + usize::from(!inner.ends_with("mod.rs")));
        }
        return;
    }
    let text = std::fs::read_to_string(path).unwrap();
    if path.to_str().unwrap().ends_with("_tests.rs") {
        return;
    }
    let product = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
    let code: Vec<&str> = product.lines().filter(|line| !line.trim_start().starts_with("//")).collect();
    let code = code.join("\n").replace(&"super::".repeat(depth), "crate::");
    for rest in code.split("crate::").skip(1) {
        let list = rest.strip_prefix('{').map_or(rest, |list| list.split('}').next().unwrap());
        for item in list.split(',').take(if rest.starts_with('{') { usize::MAX } else { 1 }) {
            let name = item.trim().split(|it: char| !it.is_alphanumeric() && it != '_').next().unwrap();
            assert!(allowed.contains(&name), "{} imports {name}", path.display());
        }
    }
}
