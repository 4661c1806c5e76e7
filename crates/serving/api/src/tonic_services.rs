//! The traits and servers that tonic generates from `proto/` (`cargo codegen`), and their codec.

#![allow(unreachable_pub, unused_qualifications, clippy::all, reason = "generated code")]

use std::marker::PhantomData;

use prost::Message;
use tonic::codec::{BufferSettings, Codec};
use tonic_prost::{ProstDecoder, ProstEncoder};

include!("generated/etcdserverpb.rs");
include!("generated/etchedpb.rs");
include!("generated/v3electionpb.rs");
include!("generated/v3lockpb.rs");

/// A prost codec whose buffers grow on demand. With tonic's default, each call that waits for a lock would hold 8 KiB.
/// This codec also yields each message as a separate frame, so that the metrics can count messages.
#[derive(Default)]
struct SmallCodec<E, D>(PhantomData<(E, D)>);

impl<E: Message + 'static, D: Message + Default + 'static> Codec for SmallCodec<E, D> {
    type Encode = E;
    type Decode = D;
    type Encoder = ProstEncoder<E>;
    type Decoder = ProstDecoder<D>;

    fn encoder(&mut self) -> Self::Encoder {
        ProstEncoder::new(BufferSettings::new(0, 0))
    }

    fn decoder(&mut self) -> Self::Decoder {
        ProstDecoder::new(BufferSettings::new(0, 0))
    }
}
