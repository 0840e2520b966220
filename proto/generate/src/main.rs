//! Generates `proto/src/generated` from the `.proto` files. `scripts/generate-proto` runs it.
//!
//! The generated code is committed, so an ordinary build compiles no generator. `checksums` lists every file that the
//! generator read or wrote; a test of broky-proto compares the list with the files. protox compiles the `.proto` files,
//! so no protoc is needed.

use std::error::Error;
use std::fmt::Write as _;
use std::path::Path;
use std::{env, fs};

use protox::prost::Message as _;

const OUT: &str = "src/generated";
const CLIENT: &str = "broky/v1/broky.proto";
const PUBSUB: &str = "broky/pubsub/v1/pubsub.proto";
const CONTROL: &str = "broky/peer/v1/control.proto";
const DATA: [&str; 3] = ["broky/data/v1/replicate.proto", "broky/data/v1/forward.proto", "broky/data/v1/relay.proto"];
const WRITTEN: [&str; 5] =
    ["broky.v1.rs", "broky.pubsub.v1.rs", "broky.peer.v1.rs", "broky.data.v1.rs", "descriptors.bin"];

fn main() -> Result<(), Box<dyn Error>> {
    env::set_current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join(".."))?;
    fs::create_dir_all(OUT)?;
    let client = protox::compile([CLIENT], ["."])?;
    fs::write(Path::new(OUT).join("descriptors.bin"), protox::compile([CLIENT, PUBSUB], ["."])?.encode_to_vec())?;
    let messages = || tonic_prost_build::configure().out_dir(OUT);
    // broky-client and the Python package use the messages without tonic.
    let with_tonic = r#"#[cfg(feature = "tonic")]"#;
    messages()
        .bytes(".broky.v1")
        .boxed(".broky.v1.Delivery.checkpoint")
        .boxed(".broky.v1.Resume.packed")
        .build_server(false)
        .client_mod_attribute(".", with_tonic)
        .compile_fds(client)?;
    messages()
        .bytes(".broky.pubsub.v1")
        .client_mod_attribute(".", with_tonic)
        .server_mod_attribute(".", r#"#[cfg(feature = "peer")]"#)
        .compile_fds(protox::compile([PUBSUB], ["."])?)?;
    // Compile the control protocol separately from the client protocol, so that gRPC reflection does not show it to
    // clients.
    let control = protox::compile([CONTROL], ["."])?;
    messages().bytes(".broky.peer.v1").build_transport(false).compile_fds(control)?;
    messages()
        .bytes(".broky.data.v1")
        .boxed(".broky.data.v1.ToFollower.frame.block")
        .build_server(false)
        .build_client(false)
        .compile_fds(protox::compile(DATA, ["."])?)?;
    write_checksums()
}

fn write_checksums() -> Result<(), Box<dyn Error>> {
    let mut files = [CLIENT, PUBSUB, CONTROL].map(str::to_owned).to_vec();
    files.extend(DATA.map(str::to_owned));
    files.extend(WRITTEN.map(|name| format!("{OUT}/{name}")));
    files.sort();
    let mut lines = String::new();
    for file in files {
        writeln!(lines, "{:08x} {file}", crc32fast::hash(&fs::read(&file)?))?;
    }
    fs::write(Path::new(OUT).join("checksums"), lines)?;
    Ok(())
}
