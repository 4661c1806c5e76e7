//! Data directory operations: conversion from etcd, snapshot restore, export to etcd, and offline repair.

#![allow(missing_docs, reason = "an internal crate: what a name says needs no line")]

pub mod buckets;
pub mod data_below;
pub mod error;
pub mod etcd_release;
pub mod exchange;
pub mod export;
pub mod hash;
pub mod import;
pub mod in_place;
pub mod kept;
pub mod load;
pub mod offline;
mod owners;
pub mod paths;
pub mod prepared;
pub mod progress;
pub mod restore;
pub mod rows;
pub mod snap_file;
pub mod snapshot;
pub mod takeover;
