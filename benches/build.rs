//! Generates the gRPC service of the floor.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=floor.proto");
    let files = protox::compile(["floor.proto"], [".", "../proto"])?;
    let builder = tonic_prost_build::configure().bytes(".").extern_path(".understudy.v1", "::understudy_api::v1");
    Ok(builder.compile_fds(files)?)
}
