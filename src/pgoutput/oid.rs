//! The OIDs of built-in types, which are the same in every Postgres.

pub const BOOL: u32 = 16;
pub const TEXT: u32 = 25;
pub const LARGE_OBJECT: u32 = 26;
pub const JSON: u32 = 114;
pub const DATE: u32 = 1082;
pub const TIMESTAMP: u32 = 1114;
pub const TIMESTAMPTZ: u32 = 1184;
pub const UUID: u32 = 2950;
pub const JSONB: u32 = 3802;
pub const INTEGERS: [u32; 3] = [20, 21, 23];
pub const NUMBERS: [u32; 6] = [20, 21, 23, 700, 701, 1700];
pub const TIMES: [u32; 2] = [TIMESTAMP, TIMESTAMPTZ];
pub const TEXT_ARRAYS: [u32; 2] = [1009, 1015];
