//! The client, as a program. It is no binary of its package for the reason that `xtask/src/lib.rs` gives.

#[tokio::main]
async fn main() -> client::Outcome {
    client::run().await
}
