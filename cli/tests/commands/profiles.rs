//! The build profiles of the workspace.

use toml::Table;

/// `dist` inherits the settings of `release` for single crates, and these take precedence over its own `"*"`.
#[test]
fn dist_optimizes_every_crate_fully() {
    let manifest: Table = include_str!("../../../Cargo.toml").parse().unwrap();
    let crates = |profile: &str| manifest["profile"][profile]["package"].as_table().unwrap();
    for (name, inherited) in crates("release") {
        for (setting, full) in [("opt-level", 3), ("codegen-units", 1)] {
            let value = crates("dist").get(name).and_then(|own| own.get(setting)).or(inherited.get(setting));
            assert!(value.is_none_or(|value| value.as_integer() == Some(full)), "{setting} of {name}: {value:?}");
        }
    }
}
