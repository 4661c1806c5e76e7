//! Generates the Rust types of `proto/` into `crates/support/proto/src/generated`, and tonic's services into
//! `crates/serving/api/src/generated`.
//!
//! ```text
//! proto/*/*.proto ──protox──> descriptors ──prost──> <package>.rs
//!                                  ├── tonic ──> <package>.rs with the services
//!                                  └── without comments ──> descriptors.binpb
//! ```
//! The output is committed, so building the server needs neither `protoc` nor another protobuf compiler. The tests in
//! this module regenerate the output and check that it is unchanged. `compat-tests/descriptors` compares
//! `descriptors.binpb` with the descriptors in etcd's Go modules.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use prost::Message;
use tonic_prost_build::FileDescriptorSet;

/// The name of the compiled descriptor file, which is stored with the generated sources.
const DESCRIPTORS: &str = "descriptors.binpb";

/// This file only imports other files, for users who expect etcd's layout. Nothing is generated from it.
const RPC: &str = "etcdserverpb/rpc.proto";

/// The package of the services that etcd lacks.
const OWN_PACKAGE: &str = "etchedpb";

/// The output directories: one for messages and clients, and one for services.
const DIRECTORIES: [&str; 2] =
    ["crates/support/proto/src/generated", "crates/serving/api/src/generated"];

/// Services and methods that the server serves without tonic (`docs/decisions/0001-own-grpc-framing.md`).
const WITHOUT_TONIC: [&str; 4] = ["KV", "Watch", "Lease", "Snapshot"];

/// Writes the generated sources into their crates.
pub(crate) fn run() -> Result<(), String> {
    generate(&crate::root())
}

fn generate(root: &Path) -> Result<(), String> {
    let [out, services] = &DIRECTORIES.map(|directory| root.join(directory));
    let protos = crate::root().join("proto");
    let mut files = proto_files(&protos)?;
    files.retain(|file| !file.ends_with(RPC));
    let mut descriptors =
        protox::compile(&files, [&protos]).map_err(|error| format!("proto files: {error}"))?;
    for path in [out, services] {
        std::fs::create_dir_all(path).map_err(|error| format!("{}: {error}", path.display()))?;
    }
    tonic_prost_build::configure()
        .build_server(false)
        .build_client(true)
        .build_transport(false)
        .client_mod_attribute(".", "#[cfg(feature = \"client\")]")
        .bytes(".")
        .emit_rerun_if_changed(false)
        .out_dir(out)
        .compile_fds(with_readable_field_names(descriptors.clone()))
        .and_then(|()| generate_services(descriptors.clone(), services))
        .map_err(|error| format!("code generation: {error}"))?;
    // The file describes only what etcd defines, because it serves to imitate etcd's decoders and its gateway.
    descriptors.file.retain(|file| file.package() != OWN_PACKAGE);
    // Strip comments. They are not part of the interface, so editing one must not change the descriptor file.
    descriptors.file.iter_mut().for_each(|file| file.source_code_info = None);
    let path = out.join(DESCRIPTORS);
    std::fs::write(&path, descriptors.encode_to_vec())
        .map_err(|error| format!("{}: {error}", path.display()))
}

/// Renames fields such as `peerURLs`, which prost would split after `UR`. The wire format has no field names, and the
/// JSON names come from the unchanged descriptor file.
fn with_readable_field_names(mut descriptors: FileDescriptorSet) -> FileDescriptorSet {
    let messages = descriptors.file.iter_mut().flat_map(|file| &mut file.message_type);
    for field in messages.flat_map(|message| &mut message.field) {
        field.name = Some(field.name().replace("URLs", "Urls"));
    }
    descriptors
}

/// Generates the services outside the proto crate. Nearly every other crate depends on the proto crate, so it must
/// compile quickly.
fn generate_services(mut descriptors: FileDescriptorSet, out: &Path) -> std::io::Result<()> {
    let mut packages = BTreeSet::new();
    for file in &mut descriptors.file {
        packages.insert(file.package().to_owned());
        // Comments are attached by position, and the filtering below changes the positions.
        file.source_code_info = None;
        file.service.retain(|service| !WITHOUT_TONIC.contains(&service.name()));
        for service in &mut file.service {
            service.method.retain(|method| !WITHOUT_TONIC.contains(&method.name()));
        }
    }
    let builder = packages.iter().fold(tonic_prost_build::configure(), |builder, package| {
        builder.extern_path(format!(".{package}"), format!("::etched_proto::{package}"))
    });
    builder
        .build_client(false)
        .codec_path("super::SmallCodec")
        .emit_rerun_if_changed(false)
        .out_dir(out)
        .compile_fds(descriptors)
}

fn proto_files(protos: &Path) -> Result<Vec<PathBuf>, String> {
    let mut files = Vec::new();
    for package in read_dir(protos)?.into_iter().filter(|path| path.is_dir()) {
        files.extend(read_dir(&package)?);
    }
    files.sort();
    Ok(files)
}

fn read_dir(path: &Path) -> Result<Vec<PathBuf>, String> {
    let entries =
        std::fs::read_dir(path).map_err(|error| format!("{}: {error}", path.display()))?;
    Ok(entries.filter_map(|entry| entry.ok().map(|entry| entry.path())).collect())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    fn contents(directory: &Path) -> BTreeMap<String, Vec<u8>> {
        let files = read_dir(directory).expect("the directory can be listed").into_iter();
        files
            .map(|path| {
                let name = path.file_name().expect("an entry has a name").to_string_lossy();
                (name.into_owned(), std::fs::read(&path).expect("a generated file can be read"))
            })
            .collect()
    }

    #[test]
    fn generated_sources_are_up_to_date() {
        let fresh = tempfile::tempdir().expect("a temporary directory can be created");
        generate(fresh.path()).expect("the proto files compile");
        for directory in DIRECTORIES {
            let fresh = contents(&fresh.path().join(directory));
            let committed = contents(&crate::root().join(directory));
            let names =
                |files: &BTreeMap<String, Vec<u8>>| files.keys().cloned().collect::<Vec<_>>();
            assert_eq!(names(&fresh), names(&committed), "run `cargo codegen`");
            for (name, bytes) in fresh {
                assert!(committed[&name] == bytes, "{name} is stale: run `cargo codegen`");
            }
        }
    }

    #[test]
    fn rpc_proto_defines_all_etcd_services() {
        let all =
            protox::compile([RPC], [crate::root().join("proto")]).expect("rpc.proto compiles");
        let services = all.file.iter().flat_map(|file| &file.service);
        let mut names: Vec<_> = services.map(|service| service.name()).collect();
        names.sort_unstable();
        assert_eq!(names, ["Auth", "Cluster", "KV", "Lease", "Maintenance", "Watch"]);
    }

    #[test]
    fn every_proto_package_has_its_own_directory() {
        for path in proto_files(&crate::root().join("proto")).expect("proto/ can be listed") {
            let text = std::fs::read_to_string(&path).expect("a proto file is text");
            let directory =
                path.parent().and_then(Path::file_name).expect("the file has a parent directory");
            let package = format!("\npackage {};\n", directory.to_string_lossy());
            assert!(text.contains(&package), "{} is in the wrong directory", path.display());
        }
    }
}
