//! The field IDs that the footer uses, with one module per struct or union of `parquet.thrift`.

pub(super) mod file_metadata {
    pub(crate) const VERSION: i16 = 1;
    pub(crate) const SCHEMA: i16 = 2;
    pub(crate) const NUM_ROWS: i16 = 3;
    pub(crate) const ROW_GROUPS: i16 = 4;
    pub(crate) const KEY_VALUE_METADATA: i16 = 5;
    pub(crate) const CREATED_BY: i16 = 6;
    pub(crate) const COLUMN_ORDERS: i16 = 7;
}

pub(super) mod key_value {
    pub(crate) const KEY: i16 = 1;
    pub(crate) const VALUE: i16 = 2;
}

pub(super) mod column_order {
    pub(crate) const TYPE_ORDER: i16 = 1;
}

pub(super) mod schema_element {
    pub(crate) const TYPE: i16 = 1;
    pub(crate) const REPETITION_TYPE: i16 = 3;
    pub(crate) const NAME: i16 = 4;
    pub(crate) const NUM_CHILDREN: i16 = 5;
    pub(crate) const CONVERTED_TYPE: i16 = 6;
    pub(crate) const LOGICAL_TYPE: i16 = 10;
}

pub(super) mod logical_type {
    pub(crate) const STRING: i16 = 1;
    pub(crate) const MAP: i16 = 2;
    pub(crate) const TIMESTAMP: i16 = 8;
}

pub(super) mod timestamp_type {
    pub(crate) const IS_ADJUSTED_TO_UTC: i16 = 1;
    pub(crate) const UNIT: i16 = 2;
}

pub(super) mod time_unit {
    pub(crate) const MICROS: i16 = 2;
}

pub(super) mod row_group {
    pub(crate) const COLUMNS: i16 = 1;
    pub(crate) const TOTAL_BYTE_SIZE: i16 = 2;
    pub(crate) const NUM_ROWS: i16 = 3;
    pub(crate) const FILE_OFFSET: i16 = 5;
    pub(crate) const TOTAL_COMPRESSED_SIZE: i16 = 6;
    pub(crate) const ORDINAL: i16 = 7;
}

pub(super) mod column_chunk {
    pub(crate) const DEPRECATED_FILE_OFFSET: i16 = 2;
    pub(crate) const META_DATA: i16 = 3;
    pub(crate) const OFFSET_INDEX_OFFSET: i16 = 4;
    pub(crate) const OFFSET_INDEX_LENGTH: i16 = 5;
    pub(crate) const COLUMN_INDEX_OFFSET: i16 = 6;
    pub(crate) const COLUMN_INDEX_LENGTH: i16 = 7;
}

pub(super) mod column_metadata {
    pub(crate) const TYPE: i16 = 1;
    pub(crate) const ENCODINGS: i16 = 2;
    pub(crate) const PATH_IN_SCHEMA: i16 = 3;
    pub(crate) const CODEC: i16 = 4;
    pub(crate) const NUM_VALUES: i16 = 5;
    pub(crate) const TOTAL_UNCOMPRESSED_SIZE: i16 = 6;
    pub(crate) const TOTAL_COMPRESSED_SIZE: i16 = 7;
    pub(crate) const DATA_PAGE_OFFSET: i16 = 9;
    pub(crate) const DICTIONARY_PAGE_OFFSET: i16 = 11;
    pub(crate) const STATISTICS: i16 = 12;
}

pub(super) mod statistics {
    pub(crate) const NULL_COUNT: i16 = 3;
    pub(crate) const MAX_VALUE: i16 = 5;
    pub(crate) const MIN_VALUE: i16 = 6;
    pub(crate) const IS_MAX_VALUE_EXACT: i16 = 7;
    pub(crate) const IS_MIN_VALUE_EXACT: i16 = 8;
}

pub(super) mod column_index {
    pub(crate) const NULL_PAGES: i16 = 1;
    pub(crate) const MIN_VALUES: i16 = 2;
    pub(crate) const MAX_VALUES: i16 = 3;
    pub(crate) const BOUNDARY_ORDER: i16 = 4;
}

pub(super) mod offset_index {
    pub(crate) const PAGE_LOCATIONS: i16 = 1;
}

pub(super) mod page_location {
    pub(crate) const OFFSET: i16 = 1;
    pub(crate) const COMPRESSED_PAGE_SIZE: i16 = 2;
    pub(crate) const FIRST_ROW_INDEX: i16 = 3;
}
