//! Tells the compiler where `temporalio-protos` has stored the descriptors of Temporal's messages.

fn main() -> Result<(), std::env::VarError> {
    let path = std::env::var("DEP_TEMPORALIO_PROTOS_DESCRIPTOR_PATH")?;
    println!("cargo::rustc-env=TEMPORAL_DESCRIPTORS={path}");
    println!("cargo::rerun-if-changed=build.rs");
    Ok(())
}
