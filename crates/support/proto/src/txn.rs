//! Decodes transactions that are nested too deep for prost.
//!
//! prost accepts 100 nested messages, which corresponds to 50 nested transactions. etcd accepts as many as
//! `--max-txn-ops` allows, up to Go's limit of 10,000 messages. This module therefore decodes the nesting itself, and
//! passes to prost only the parts that contain no transactions. The recursion uses stack space, as does all code that
//! handles the result. For that reason, [`decode`] rejects messages deeper than [`DEPTH_MAX`], and the caller of
//! [`decode_unbounded`] must provide a large stack.

use bytes::{Buf, Bytes};
use prost::encoding::{DecodeContext, WireType, decode_key, skip_field};
use prost::{DecodeError, Message};

use crate::etcdserverpb::request_op::Request;
use crate::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use crate::wire::{malformed, take_body, take_slice};

/// The maximum nesting depth of transactions, including the outermost one. This depth fits on the stack of any thread.
pub const DEPTH_MAX: usize = 256;

const COMPARE: u32 = 1;
const SUCCESS: u32 = 2;
const FAILURE: u32 = 3;
const REQUEST_RANGE: u32 = 1;
const REQUEST_PUT: u32 = 2;
const REQUEST_DELETE: u32 = 3;
const REQUEST_TXN: u32 = 4;

/// Decodes a transaction that is nested at most [`DEPTH_MAX`] deep.
///
/// # Errors
/// The bytes are not a valid `TxnRequest`, or the nesting is too deep.
pub fn decode(body: Bytes) -> Result<TxnRequest, DecodeError> {
    if depth(&body) > DEPTH_MAX { Err(malformed()) } else { decode_unbounded(body) }
}

/// Decodes a transaction of any depth, such as one from the raft log. The calling thread's stack must be large enough
/// for the recursion.
///
/// # Errors
/// The bytes are not a valid `TxnRequest`.
pub fn decode_unbounded(mut body: Bytes) -> Result<TxnRequest, DecodeError> {
    let mut txn = TxnRequest::default();
    merge(&mut txn, &mut body)?;
    Ok(txn)
}

fn merge(txn: &mut TxnRequest, body: &mut Bytes) -> Result<(), DecodeError> {
    while body.has_remaining() {
        let (tag, wire) = decode_key(body)?;
        match (tag, wire) {
            (COMPARE, WireType::LengthDelimited) => {
                txn.compare.push(Compare::decode(take_body(body)?)?);
            }
            (SUCCESS, WireType::LengthDelimited) => txn.success.push(decode_op(take_body(body)?)?),
            (FAILURE, WireType::LengthDelimited) => txn.failure.push(decode_op(take_body(body)?)?),
            (COMPARE..=FAILURE, _) => return Err(malformed()),
            _ => skip_field(wire, tag, body, DecodeContext::default())?,
        }
    }
    Ok(())
}

/// Decodes one operation. As protobuf specifies, a later oneof field replaces an earlier one, or is merged with it if
/// it is the same field. A replaced field must still be well formed.
fn decode_op(mut body: Bytes) -> Result<RequestOp, DecodeError> {
    let mut op = RequestOp::default();
    while body.has_remaining() {
        let (tag, wire) = decode_key(&mut body)?;
        match (tag, wire) {
            (REQUEST_RANGE..=REQUEST_TXN, WireType::LengthDelimited) => {
                let mut part = take_body(&mut body)?;
                match (&mut op.request, tag) {
                    (Some(Request::RequestRange(range)), REQUEST_RANGE) => range.merge(part)?,
                    (Some(Request::RequestPut(put)), REQUEST_PUT) => put.merge(part)?,
                    (Some(Request::RequestDeleteRange(delete)), REQUEST_DELETE) => {
                        delete.merge(part)?;
                    }
                    (Some(Request::RequestTxn(txn)), REQUEST_TXN) => merge(txn, &mut part)?,
                    _ => op.request = Some(decode_request(tag, part)?),
                }
            }
            (REQUEST_RANGE..=REQUEST_TXN, _) => return Err(malformed()),
            _ => skip_field(wire, tag, &mut body, DecodeContext::default())?,
        }
    }
    Ok(op)
}

fn decode_request(tag: u32, part: Bytes) -> Result<Request, DecodeError> {
    Ok(match tag {
        REQUEST_RANGE => Request::RequestRange(RangeRequest::decode(part)?),
        REQUEST_PUT => Request::RequestPut(PutRequest::decode(part)?),
        REQUEST_DELETE => Request::RequestDeleteRange(DeleteRangeRequest::decode(part)?),
        _ => Request::RequestTxn(decode_unbounded(part)?),
    })
}

/// Returns the nesting depth of a transaction, including the outermost level. Stops at the first bytes that cannot be
/// decoded. Does not recurse into transactions.
///
/// This function must read at least as far as [`decode_unbounded`], or deeper nesting would escape the limit and
/// overflow the stack. Both therefore use the same helpers to read keys and skip fields.
pub fn depth(body: &[u8]) -> usize {
    let mut deepest = 1;
    // The unread bytes of the open messages. Transactions and operations alternate, starting with a transaction.
    let mut open = vec![body];
    while let Some(mut rest) = open.pop() {
        if rest.is_empty() {
            continue;
        }
        let is_txn = open.len().is_multiple_of(2);
        let Ok((tag, wire)) = decode_key(&mut rest) else { break };
        let can_nest = if is_txn { matches!(tag, SUCCESS | FAILURE) } else { tag == REQUEST_TXN };
        if can_nest && wire == WireType::LengthDelimited {
            let Ok(inner) = take_slice(&mut rest) else { break };
            open.extend([rest, inner]);
            deepest = deepest.max(open.len().div_ceil(2));
        } else if skip_field(wire, tag, &mut rest, DecodeContext::default()).is_ok() {
            open.push(rest);
        } else {
            break;
        }
    }
    deepest
}

/// How many objects decoding a transaction would build.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counts {
    /// Comparisons and operations, at all levels.
    pub elements: usize,
    /// Nested transactions.
    pub nested: usize,
    /// The length of the longest list of comparisons or operations.
    pub longest_list: usize,
    /// False if counting stopped at bytes that [`decode`] rejects.
    pub is_complete: bool,
}

impl Counts {
    /// Counts without allocating. Like [`depth`], this reads at least as far as [`decode`].
    pub fn of(body: &[u8]) -> Self {
        let mut counts = Self::default();
        counts.is_complete = counts.add_txn(body, 1).is_some();
        counts
    }

    fn add_txn(&mut self, body: &[u8], depth: usize) -> Option<()> {
        let mut lengths = [0; 3];
        visit_messages(body, |tag, element| {
            let Some(length) = lengths.get_mut(tag as usize - 1) else { return Some(()) };
            *length += 1;
            self.elements += 1;
            self.longest_list = self.longest_list.max(*length);
            if tag == COMPARE {
                return Some(());
            }
            visit_messages(element, |tag, request| match tag {
                REQUEST_TXN if depth == DEPTH_MAX => None,
                REQUEST_TXN => {
                    self.nested += 1;
                    self.add_txn(request, depth + 1)
                }
                _ => Some(()),
            })
        })
    }
}

/// Calls `visit` with the number and content of each length-delimited field. Stops with `None` if that does, or at bytes
/// that cannot be decoded.
fn visit_messages(mut rest: &[u8], mut visit: impl FnMut(u32, &[u8]) -> Option<()>) -> Option<()> {
    while !rest.is_empty() {
        match decode_key(&mut rest).ok()? {
            (tag, WireType::LengthDelimited) => visit(tag, take_slice(&mut rest).ok()?)?,
            (tag, wire) => skip_field(wire, tag, &mut rest, DecodeContext::default()).ok()?,
        }
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::{BufMut, BytesMut};
    use prost::encoding::{encode_key, encode_varint};

    fn wrap(tag: u32, body: &[u8]) -> Vec<u8> {
        let mut outer = BytesMut::new();
        encode_key(tag, WireType::LengthDelimited, &mut outer);
        encode_varint(body.len() as u64, &mut outer);
        outer.put_slice(body);
        outer.to_vec()
    }

    /// Encodes `depth` nested transactions, starting with the innermost.
    fn nested(depth: usize) -> Vec<u8> {
        (1..depth).fold(Vec::new(), |body, _| wrap(SUCCESS, &wrap(REQUEST_TXN, &body)))
    }

    fn op(request: Request) -> RequestOp {
        RequestOp { request: Some(request) }
    }

    #[test]
    fn valid_txn_decodes_like_prost() {
        let put = PutRequest { key: "k".into(), value: "v".into(), ..Default::default() };
        let range = RangeRequest { key: "k".into(), ..Default::default() };
        let inner = TxnRequest {
            compare: vec![Compare { key: "c".into(), ..Default::default() }],
            success: vec![op(Request::RequestPut(put.clone())), RequestOp::default()],
            failure: vec![op(Request::RequestRange(range))],
        };
        let outer = TxnRequest {
            compare: inner.compare.clone(),
            success: vec![op(Request::RequestTxn(inner.clone())), op(Request::RequestPut(put))],
            failure: vec![op(Request::RequestTxn(inner))],
        };
        let bytes = Bytes::from(outer.encode_to_vec());
        assert_eq!(decode(bytes), Ok(outer));
    }

    #[test]
    fn repeated_oneof_fields_merge_or_replace_like_prost() {
        let put = wrap(2, &wrap(1, b"k"));
        let txn = |key: &[u8]| wrap(REQUEST_TXN, &wrap(COMPARE, &wrap(3, key)));
        for op in [
            [txn(b"a"), txn(b"b")].concat(),
            [put.clone(), txn(b"a")].concat(),
            [txn(b"a"), put.clone()].concat(),
            [txn(b"a"), put, txn(b"b")].concat(),
        ] {
            let bytes = Bytes::from(wrap(SUCCESS, &op));
            assert_eq!(decode(bytes.clone()), TxnRequest::decode(bytes));
        }
    }

    #[test]
    fn malformed_overridden_field_or_wrong_wire_type_is_rejected_like_prost() {
        let txn = wrap(REQUEST_TXN, &[]);
        for op in [
            [wrap(REQUEST_PUT, b"\xff"), txn.clone()].concat(),
            [txn.clone(), wrap(REQUEST_RANGE, b"\x0a\x05"), txn].concat(),
            b"\x20\x01".to_vec(),
            b"\x10\x01".to_vec(),
        ] {
            let bytes = Bytes::from(wrap(FAILURE, &op));
            assert!(decode(bytes.clone()).is_err() && TxnRequest::decode(bytes).is_err(), "{op:?}");
        }
        assert!(decode(Bytes::from_static(b"\x19nnnnnnnn")).is_err());
    }

    #[test]
    fn nesting_beyond_limit_is_rejected() {
        for levels in [1, 2, 51, 129, DEPTH_MAX] {
            assert_eq!(depth(&nested(levels)), levels);
            assert!(decode(nested(levels).into()).is_ok(), "{levels} levels");
        }
        assert!(decode(nested(DEPTH_MAX + 1).into()).is_err());
        assert!(decode(nested(20_000).into()).is_err());
    }

    #[test]
    fn unknown_group_does_not_bypass_nesting_limit() {
        // An empty group in field 15.
        let group = &b"\x7b\x7c"[..];
        for levels in [DEPTH_MAX, DEPTH_MAX + 1] {
            let in_txn = [group, &nested(levels)].concat();
            let in_op = wrap(SUCCESS, &[group, &wrap(REQUEST_TXN, &nested(levels - 1))].concat());
            for bytes in [in_txn, in_op] {
                assert_eq!(depth(&bytes), levels);
                assert_eq!(decode(bytes.into()).is_ok(), levels == DEPTH_MAX);
            }
        }
    }

    #[test]
    fn counts_cover_all_lists_at_all_levels() {
        let inner = [wrap(COMPARE, &[]).repeat(5), wrap(FAILURE, &[])].concat();
        let body = [wrap(9, b"\xff"), wrap(SUCCESS, &wrap(REQUEST_TXN, &inner)).repeat(2)].concat();
        let expected = Counts { elements: 14, nested: 2, longest_list: 5, is_complete: true };
        assert_eq!(Counts::of(&body), expected);
        let broken = Counts::of(&[&body[..], b"\xff"].concat());
        assert_eq!(broken, Counts { is_complete: false, ..expected });
        assert!(Counts::of(&nested(DEPTH_MAX)).is_complete);
        assert!(!Counts::of(&nested(DEPTH_MAX + 1)).is_complete);
    }

    #[test]
    fn malformed_txn_is_an_error() {
        for garbage in [&b"\xff"[..], b"\x12\x7f", b"\x0b\x0b", b"\x12\x02\x22\x7f"] {
            assert!(decode(Bytes::copy_from_slice(garbage)).is_err());
        }
        assert!(decode(vec![0x0b; 1 << 20].into()).is_err(), "a million open groups");
    }
}
