//! Rules for the source text of the product.

use std::path::{Path, PathBuf};

pub(crate) fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).unwrap()
}

/// The folders of the workspace's crates.
fn crates() -> Vec<String> {
    let manifest = std::fs::read_to_string(root().join("Cargo.toml")).unwrap();
    let members = manifest.lines().find(|line| line.starts_with("members = ")).unwrap();
    members.split('"').skip(1).step_by(2).map(str::to_owned).collect()
}

/// The Rust files below a folder, without those of tests.
fn product_files(folder: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if path.file_stem().unwrap().to_string_lossy().ends_with("tests") {
            continue;
        }
        if path.is_dir() {
            files.extend(product_files(&path));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            files.push(path);
        }
    }
    files
}

fn spells_system_key(file: &Path) -> bool {
    let text = std::fs::read_to_string(file).unwrap().replace("pub(super) mod tests {", "mod tests {");
    let product = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
    product.lines().any(|line| !line.trim_start().starts_with("//") && line.contains("!system"))
}

#[test]
fn system_keys_are_spelled_in_one_file() {
    // The protocol of lbroker has `!system` topics of its own.
    let is_product = |name: &String| !name.starts_with("cluster-tests") && name != "cli/tools";
    let product = crates().into_iter().filter(is_product).chain(["python".to_owned()]);
    let files = product.flat_map(|name| product_files(&root().join(name).join("src")));
    let spelling: Vec<PathBuf> = files.filter(|file| spells_system_key(file)).collect();
    assert_eq!(spelling, [root().join("proto/src/system.rs")]);
}

#[test]
fn context_of_the_image_has_every_crate() {
    let ignored = std::fs::read_to_string(root().join(".dockerignore")).unwrap();
    let crates = crates();
    assert!(crates.len() > 1);
    for name in crates {
        let mut included = ignored.lines().filter_map(|line| line.strip_prefix('!'));
        assert!(included.any(|folder| Path::new(&name).starts_with(folder)), ".dockerignore lacks the line !{name}");
    }
}
