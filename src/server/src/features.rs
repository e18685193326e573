//! The features of a node. Removing a line removes the feature.

use kvorum_node::FeatureEntry;

pub const FEATURES: &[FeatureEntry] = &[
    FeatureEntry::of::<kvorum_index_engine::IndexFeature>(),
    FeatureEntry::of::<kvorum_lease::LeaseFeature>(),
    FeatureEntry::of::<kvorum_temporal::WorkflowFeature>(),
    FeatureEntry::of::<kvorum_saga_engine::SagaFeature>(),
];
