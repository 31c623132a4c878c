//! The OIDs of built-in types, which are the same in every Postgres.

pub(crate) const BOOL: u32 = 16;
pub(crate) const TEXT: u32 = 25;
pub(crate) const LARGE_OBJECT: u32 = 26;
pub(crate) const JSON: u32 = 114;
pub(crate) const DATE: u32 = 1082;
pub(crate) const TIMESTAMP: u32 = 1114;
pub(crate) const TIMESTAMPTZ: u32 = 1184;
pub(crate) const UUID: u32 = 2950;
pub(crate) const JSONB: u32 = 3802;
pub(crate) const INTEGERS: [u32; 3] = [INT8, 21, 23];
pub(crate) const INT8: u32 = 20;
pub(crate) const NUMBERS: [u32; 6] = [20, 21, 23, 700, 701, 1700];
pub(crate) const TIMES: [u32; 2] = [TIMESTAMP, TIMESTAMPTZ];
pub(crate) const TEXT_ARRAYS: [u32; 2] = [1009, 1015];
