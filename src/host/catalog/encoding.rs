//! Encodes fields of the catalog: ids as text, and shared groups like others.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::de::Error as _;
use serde::{Deserialize as _, Deserializer, Serializer};

use super::GroupPlan;
use crate::common::id::NodeId;
use crate::common::tree::CollectTree as _;

pub(super) fn write_groups<S: Serializer>(
    groups: &BTreeMap<u64, Arc<GroupPlan>>,
    to: S,
) -> Result<S::Ok, S::Error> {
    to.collect_map(groups.iter().map(|(number, group)| (number, &**group)))
}

pub(super) fn read_groups<'de, D: Deserializer<'de>>(
    from: D,
) -> Result<BTreeMap<u64, Arc<GroupPlan>>, D::Error> {
    let groups = BTreeMap::<u64, GroupPlan>::deserialize(from)?;
    Ok(groups.into_iter().map(|(number, group)| (number, Arc::new(group))).collect_tree())
}

pub(super) fn write_id<S: Serializer>(id: &NodeId, to: S) -> Result<S::Ok, S::Error> {
    to.collect_str(id)
}

pub(super) fn read_id<'de, D: Deserializer<'de>>(from: D) -> Result<NodeId, D::Error> {
    String::deserialize(from)?.parse().map_err(D::Error::custom)
}

pub(super) fn write_ids<S: Serializer>(ids: &[NodeId], to: S) -> Result<S::Ok, S::Error> {
    to.collect_seq(ids.iter().map(ToString::to_string))
}

pub(super) fn read_ids<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<NodeId>, D::Error> {
    let ids = Vec::<String>::deserialize(from)?;
    ids.iter().map(|id| id.parse().map_err(D::Error::custom)).collect()
}
