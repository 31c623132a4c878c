use super::*;
use crate::config::{Preset, Settings};
use crate::database::catalog::setup_plan::preset_table;
use crate::database::catalog::{PublicationFacts, RelationKind};

const OUTBOX: u32 = 1;

fn outbox_table(kind: RelationKind) -> TableFacts {
    TableFacts { oid: OUTBOX, schema: "public".into(), kind, ..preset_table(Preset::Walpost) }
}

fn known(kind: RelationKind, via_root: bool) -> KnownTables {
    let outbox = Outbox::declared(&Settings::default());
    let publication = Some(PublicationFacts { via_root, ..PublicationFacts::empty("walpost") });
    KnownTables::published(
        &outbox,
        &[InspectedTable { table: outbox.reference_table(), facts: outbox_table(kind), publication }],
    )
}

/// Returns a relation with the columns of the outbox.
fn relation(oid: u32, schema: &str, name: &str) -> Relation {
    Relation { oid, schema: schema.into(), name: name.into(), ..outbox_table(RelationKind::Table).relation() }
}

fn below(ancestors: &[u32]) -> Lineage {
    Lineage { ancestors: ancestors.to_vec(), is_orphan: false }
}

#[test]
fn only_the_table_and_its_parts_have_events() {
    let mut known = known(RelationKind::Partitioned, false);
    assert_eq!(known.kind_of(&relation(OUTBOX, "public", "former_name")), RowKind::Event);
    let other = relation(2, "backup", "outbox_messages");
    assert_eq!(known.kind_of(&other), RowKind::Unknown(2));
    for (ancestors, kind) in [(&[][..], RowKind::Foreign), (&[7], RowKind::Foreign), (&[7, OUTBOX], RowKind::Event)] {
        known.learn(2, below(ancestors));
        assert_eq!(known.kind_of(&other), kind, "{ancestors:?}");
    }
}

#[test]
fn a_foreign_table_is_looked_up_again_after_a_new_definition() {
    let (mut known, other) = (known(RelationKind::Partitioned, false), relation(2, "public", "attached_later"));
    known.learn(2, below(&[]));
    known.on_announced();
    assert_eq!(known.kind_of(&other), RowKind::Unknown(2));
}

#[test]
fn a_dropped_relation_was_a_partition_only_if_partitions_are_streamed_and_it_has_their_columns() {
    let alike = relation(2, "public", "dropped");
    let unlike = Relation { columns: alike.columns[..1].to_vec(), ..alike.clone() };
    for (kind, via_root, dropped, expected) in [
        (RelationKind::Partitioned, false, &alike, RowKind::Event),
        (RelationKind::Partitioned, false, &unlike, RowKind::Foreign),
        (RelationKind::Partitioned, true, &alike, RowKind::Foreign),
        (RelationKind::Table, false, &alike, RowKind::Foreign),
    ] {
        let mut known = known(kind, via_root);
        known.learn(2, Lineage { ancestors: Vec::new(), is_orphan: true });
        assert_eq!(known.kind_of(dropped), expected, "{kind:?} {via_root}");
    }
}

#[test]
fn the_rows_of_an_ancestor_are_mixed_once_it_has_carried_an_event() {
    let (mut known, parent) = (known(RelationKind::Partitioned, true), relation(2, "public", "parent"));
    known.learn(2, below(&[]));
    for (oid, ancestors, kind) in [(3, &[2][..], RowKind::Foreign), (4, &[OUTBOX, 2], RowKind::Mixed)] {
        known.on_partition(Partition { relation: Arc::new(relation(oid, "public", "leaf")), sent_as: 2 });
        assert_eq!(known.kind_of(&parent), RowKind::Unknown(oid));
        known.learn(oid, below(ancestors));
        assert_eq!(known.kind_of(&parent), kind);
    }
}
