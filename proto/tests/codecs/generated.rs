//! Checks that the generated code in `src/generated` matches the current `.proto` files.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

const ADVICE: &str = "run scripts/generate-proto and commit proto/src/generated";

/// The `.proto` files below a folder, relative to the crate.
fn protos(root: &Path, folder: &Path, found: &mut BTreeSet<String>) {
    for entry in fs::read_dir(root.join(folder)).unwrap() {
        let path: PathBuf = folder.join(entry.unwrap().file_name());
        if root.join(&path).is_dir() {
            protos(root, &path, found);
        } else if path.extension().is_some_and(|extension| extension == "proto") {
            found.insert(path.to_str().unwrap().to_owned());
        }
    }
}

#[test]
fn generated_code_is_current() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut unlisted = BTreeSet::new();
    protos(root, Path::new("broky"), &mut unlisted);
    for line in fs::read_to_string(root.join("src/generated/checksums")).unwrap().lines() {
        let (checksum, file) = line.split_once(' ').unwrap();
        let content = fs::read(root.join(file)).unwrap_or_default();
        assert_eq!(format!("{:08x}", crc32fast::hash(&content)), checksum, "{file} has changed: {ADVICE}");
        unlisted.remove(file);
    }
    assert_eq!(unlisted, BTreeSet::new(), "no code is generated from these: add them to proto/generate, {ADVICE}");
}
