//! Reads the committed offsets and the members of a consumer group, with admin requests that the `rdkafka` crate does not
//! wrap. They need only the ACL `Describe` on the group, and neither join it nor commit. Every function blocks.

use std::collections::HashMap;
use std::ffi::CString;
use std::time::Instant;

use rdkafka::Offset;
use rdkafka::bindings::{self as native, rd_kafka_admin_op_t as AdminOp};
use rdkafka::error::RDKafkaErrorCode as Code;

use super::consumer::{Consumer, positions};
use super::read_back::offsets;
use super::scanner::{Partition, TIMEOUT};
use crate::kafka::ffi::{self, AsNativeClient as _, OwnedPointer};
use crate::kafka::refusal::code_of;

/// Where a group stands in some partitions.
#[derive(Debug)]
pub(crate) struct GroupState {
    pub members: usize,
    /// The partitions in which the group has committed an offset.
    pub positions: HashMap<Partition, GroupPosition>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct GroupPosition {
    /// The offset of the next record that the group will read.
    pub committed: i64,
    /// The distance from there to the end of the partition.
    pub behind: u64,
}

pub(super) fn state(consumer: &Consumer, group: &str, partitions: &[(&str, i32)]) -> Result<GroupState, Code> {
    let name = CString::new(group).map_err(|_| Code::InvalidGroupId)?;
    let members = members(consumer, &name)?;
    let committed = committed_offsets(consumer, &name, partitions)?;
    let ends = offsets::fetch_when_ready(consumer, partitions, Offset::End, Instant::now() + TIMEOUT);
    let mut positions = HashMap::new();
    for ((topic, number), end) in ends {
        let (partition, end) = ((topic.to_owned(), number), end.map_err(|problem| problem.code)?);
        if let Some(&committed) = committed.get(&partition) {
            positions.insert(partition, GroupPosition { committed, behind: (end - committed).max(0).unsigned_abs() });
        }
    }
    Ok(GroupState { members, positions })
}

/// A group that does not exist has no members.
fn members(consumer: &Consumer, group: &CString) -> Result<usize, Code> {
    let mut names = [group.as_ptr()];
    let client = consumer.native();
    // SAFETY: the client outlives the event, the request copies the name, and the result belongs to the event.
    unsafe {
        let operation = AdminOp::RD_KAFKA_ADMIN_OP_DESCRIBECONSUMERGROUPS;
        let event = ffi::admin_request(client, operation, TIMEOUT, |options, queue| {
            native::rd_kafka_DescribeConsumerGroups(client, names.as_mut_ptr(), names.len(), options, queue);
        });
        let event = event.map_err(|(code, _)| code)?;
        let mut count = 0;
        let groups = native::rd_kafka_DescribeConsumerGroups_result_groups(event.ptr(), &raw mut count);
        if count == 0 {
            return Err(Code::BadMessage);
        }
        match native::rd_kafka_error_code(native::rd_kafka_ConsumerGroupDescription_error(*groups)).into() {
            Code::NoError => Ok(native::rd_kafka_ConsumerGroupDescription_member_count(*groups)),
            Code::GroupIdNotFound => Ok(0),
            code => Err(code),
        }
    }
}

fn committed_offsets(
    consumer: &Consumer,
    group: &CString,
    partitions: &[(&str, i32)],
) -> Result<HashMap<Partition, i64>, Code> {
    let list = positions(partitions.iter().map(|&(topic, number)| (topic, number, Offset::Invalid)));
    let list = list.map_err(|error| code_of(&error))?;
    let client = consumer.native();
    // SAFETY: the client outlives the event, the request copies its arguments, and the result belongs to the event.
    unsafe {
        let wanted = native::rd_kafka_ListConsumerGroupOffsets_new(group.as_ptr(), list.ptr());
        let wanted = OwnedPointer::new(wanted, native::rd_kafka_ListConsumerGroupOffsets_destroy).ok_or(Code::Fail)?;
        let operation = AdminOp::RD_KAFKA_ADMIN_OP_LISTCONSUMERGROUPOFFSETS;
        let event = ffi::admin_request(client, operation, TIMEOUT, |options, queue| {
            native::rd_kafka_ListConsumerGroupOffsets(client, [wanted.ptr()].as_mut_ptr(), 1, options, queue);
        });
        let event = event.map_err(|(code, _)| code)?;
        let mut count = 0;
        let groups = native::rd_kafka_ListConsumerGroupOffsets_result_groups(event.ptr(), &raw mut count);
        if count == 0 {
            return Err(Code::BadMessage);
        }
        succeeded(native::rd_kafka_error_code(native::rd_kafka_group_result_error(*groups)))?;
        let found = native::rd_kafka_group_result_partitions(*groups).as_ref().ok_or(Code::BadMessage)?;
        let mut committed = HashMap::new();
        for element in (0..found.cnt).map(|index| &*found.elems.offset(index as isize)) {
            succeeded(element.err)?;
            if element.offset >= 0 {
                committed.insert((ffi::string(element.topic).unwrap_or_default(), element.partition), element.offset);
            }
        }
        Ok(committed)
    }
}

fn succeeded(code: native::rd_kafka_resp_err_t) -> Result<(), Code> {
    match Code::from(code) {
        Code::NoError => Ok(()),
        code => Err(code),
    }
}
