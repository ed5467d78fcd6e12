//! Parses the header of a classic NetCDF file (CDF-1, CDF-2 or CDF-5): dimensions, variables and data offsets.
//!
//! Source: NetCDF Users Guide, "NetCDF Classic Format Specification"; PnetCDF, "CDF-5 file format specification".

use crate::faults::FileFault;
use crate::number::Number;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec;
use alloc::vec::Vec;
use forge_contract::adapter::{Blobs, MemoryCause};
use forge_event::{Digest, FailureCode};
use serde::{Deserialize, Serialize};

pub const HEADER_BYTES_MAX: u64 = 4 << 20;
/// Upper bound on the memory of a parsed header. Each empty attribute grows from 12 bytes to 56, in a list that grows
/// by doubling.
pub(super) const HEADER_MEMORY_BYTES: u64 = 20 * HEADER_BYTES_MAX;
/// A header up to this size is parsed without reserving memory.
const SMALL_HEADER_BYTES_MAX: u64 = 128 * 1024;
const HEADER: MemoryCause = MemoryCause { pointer: "/spec/members", fix: "remove unneeded attributes from the files" };
/// Maximum number of dimensions of a variable: `NC_MAX_VAR_DIMS`.
const RANK_MAX: u64 = 1024;
/// Block size for reading the header.
const PIECE_BYTES: u64 = 4096;

/// The tag that starts the list of dimensions in a classic NetCDF header.
pub const TAG_DIMENSION: u32 = 10;
/// The tag that starts the list of variables in a classic NetCDF header.
pub const TAG_VARIABLE: u32 = 11;
/// The tag that starts a list of attributes in a classic NetCDF header.
pub const TAG_ATTRIBUTE: u32 = 12;

fn malformed(what: &str) -> FileFault {
    let detail = format!("malformed NetCDF header: {what}");
    FileFault::new(FailureCode::NetcdfMalformed, detail, "rewrite the file with `nccopy in.nc out.nc`")
}

fn truncated() -> FileFault {
    FileFault::new(FailureCode::NetcdfTruncated, "the NetCDF file is truncated", "upload the complete file")
}

/// A dimension of a NetCDF file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Dimension {
    pub name: String,
    /// For the record dimension, the number of records in the file.
    pub length: u64,
    /// Whether this is the record (unlimited) dimension, whose variables are stored interleaved.
    pub record: bool,
}

/// The type of a variable or attribute, or `None` for `char`.
pub type Kind = Option<Number>;

/// Types in `nc_type` order, starting at 1. The last five exist only in CDF-5.
pub(super) const KINDS: [Kind; 11] = [
    Some(Number::BigI8),
    None,
    Some(Number::BigI16),
    Some(Number::BigI32),
    Some(Number::BigF32),
    Some(Number::BigF64),
    Some(Number::BigU8),
    Some(Number::BigU16),
    Some(Number::BigU32),
    Some(Number::BigI64),
    Some(Number::BigU64),
];

/// The value of a NetCDF attribute.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub enum AttributeValue {
    Text(String),
    Numbers(Number, Vec<f64>),
    /// A compound, opaque or variable-length value. It occurs only in a [`Header`], so that messages can name it.
    #[serde(skip)]
    UserDefined,
}

/// The description of a variable in a NetCDF header.
#[derive(Clone, PartialEq, Debug)]
pub struct Variable {
    pub name: String,
    /// Indices into [`Header::dimensions`].
    pub dimensions: Vec<usize>,
    pub kind: Kind,
    /// Byte offset of the data.
    pub begin: u64,
    pub attributes: Vec<(String, AttributeValue)>,
}

impl Variable {
    /// Returns the attribute with this name, if there is one.
    pub fn attribute(&self, name: &str) -> Option<&AttributeValue> {
        self.attributes.iter().find(|(n, _)| n == name).map(|(_, text)| text)
    }

    /// Returns a text attribute, trimmed.
    pub fn text(&self, name: &str) -> Option<&str> {
        match self.attribute(name) {
            Some(AttributeValue::Text(words)) => Some(words.trim()),
            _ => None,
        }
    }
}

/// The dimensions, variables and global attributes of a NetCDF file.
#[derive(Clone, PartialEq, Debug)]
pub struct Header {
    pub dimensions: Vec<Dimension>,
    pub variables: Vec<Variable>,
    /// The global attributes.
    pub attributes: Vec<(String, AttributeValue)>,
    /// Stride between records.
    pub record_bytes: u64,
    pub file_bytes: u64,
}

impl Header {
    /// Parses a blob's header and checks that all the data it describes is present.
    ///
    /// # Errors
    /// Fails if the blob is unreadable, not classic NetCDF, malformed or truncated.
    pub fn read(blobs: &dyn Blobs, blob: &Digest) -> Result<Header, FileFault> {
        let mut cursor =
            HeaderReader { blobs, blob, bytes: Vec::new(), at: 0, version: 1, file_bytes: blobs.bytes(blob)? };
        cursor.version = cursor.magic()?;
        let records = cursor.records()?;
        let dimensions = cursor.list(TAG_DIMENSION, |reader| {
            let name = reader.name()?;
            let length = reader.count()?;
            Ok(Dimension { name, length, record: length == 0 })
        })?;
        if dimensions.iter().filter(|d| d.record).count() > 1 {
            return Err(malformed("more than one record dimension"));
        }
        let attributes = cursor.list(TAG_ATTRIBUTE, HeaderReader::attribute)?;
        let dimension_count = dimensions.len();
        let variables = cursor.list(TAG_VARIABLE, |reader| reader.variable(dimension_count))?;
        let file_bytes = cursor.file_bytes;
        let mut header = Header { dimensions, variables, attributes, record_bytes: 0, file_bytes };
        header.layout_records(records)?;
        header.check_ends()?;
        Ok(header)
    }

    /// Whether the variable's first axis is the record dimension.
    pub fn has_records(&self, variable: &Variable) -> bool {
        variable.dimensions.first().is_some_and(|d| self.dimensions[*d].record)
    }

    /// Returns the length of each of a variable's dimensions.
    pub fn shape(&self, variable: &Variable) -> Vec<u64> {
        variable.dimensions.iter().map(|d| self.dimensions[*d].length).collect()
    }

    /// Returns the unpadded size of a fixed-size variable, or of one record of a record variable.
    fn part_bytes(&self, variable: &Variable) -> Option<u64> {
        let axes = variable.dimensions.iter().map(|d| &self.dimensions[*d]).filter(|d| !d.record);
        axes.map(|d| d.length).try_fold(variable.kind.map_or(1, Number::bytes), u64::checked_mul)
    }

    /// Computes the size of a record, and sets the length of the record dimension. If the header does not give the
    /// number of `records`, it is inferred from the size of the file.
    fn layout_records(&mut self, records: Option<u64>) -> Result<(), FileFault> {
        let too_large = || malformed("variable size overflows");
        let mut sizes = Vec::new();
        for variable in &self.variables {
            if variable.dimensions.iter().skip(1).any(|dimension| self.dimensions[*dimension].record) {
                return Err(malformed("the record dimension must be a variable's first dimension"));
            }
            if self.has_records(variable) {
                sizes.push(self.part_bytes(variable).ok_or_else(too_large)?);
            }
        }
        // The format pads each variable's part of a record, except when the file has only one record variable.
        self.record_bytes = match sizes.as_slice() {
            [size] => *size,
            all => {
                let padded = |size: &u64| size.checked_next_multiple_of(4);
                all.iter().try_fold(0u64, |sum, size| sum.checked_add(padded(size)?)).ok_or_else(too_large)?
            }
        };
        let count = if let Some(records) = records {
            records
        } else {
            let begins = self.variables.iter().filter(|v| self.has_records(v)).map(|v| v.begin);
            let all_records_bytes = self.file_bytes.saturating_sub(begins.min().unwrap_or(self.file_bytes));
            all_records_bytes.checked_div(self.record_bytes).unwrap_or(0)
        };
        for dimension in self.dimensions.iter_mut().filter(|dimension| dimension.record) {
            dimension.length = count;
        }
        Ok(())
    }

    /// Checks that the data of every variable ends within the file.
    fn check_ends(&self) -> Result<(), FileFault> {
        for variable in &self.variables {
            let part_bytes = self.part_bytes(variable).ok_or_else(truncated)?;
            let records = if self.has_records(variable) { self.shape(variable)[0] } else { 1 };
            if records == 0 {
                continue;
            }
            let last_start = (records - 1).checked_mul(self.record_bytes).and_then(|at| at.checked_add(variable.begin));
            let end = last_start.and_then(|last_start| last_start.checked_add(part_bytes)).ok_or_else(truncated)?;
            if end > self.file_bytes {
                return Err(truncated());
            }
        }
        Ok(())
    }
}

/// A cursor over the header that fetches more of the blob on demand.
struct HeaderReader<'a> {
    blobs: &'a dyn Blobs,
    blob: &'a Digest,
    bytes: Vec<u8>,
    at: usize,
    /// 1, 2 or 5. Version 5 has 64-bit counts.
    version: u8,
    file_bytes: u64,
}

impl HeaderReader<'_> {
    /// Consumes the next `count` bytes, and reads more of the blob if necessary.
    fn take(&mut self, count: usize) -> Result<&[u8], FileFault> {
        let end = self.at.checked_add(count).filter(|end| *end as u64 <= self.file_bytes);
        let end = end.ok_or_else(truncated)?;
        if end as u64 > HEADER_BYTES_MAX {
            let detail = format!("the header exceeds {HEADER_BYTES_MAX} bytes");
            return Err(FileFault::new(FailureCode::NetcdfHeaderTooLong, detail, "remove unneeded attributes"));
        }
        while self.bytes.len() < end {
            if end as u64 > SMALL_HEADER_BYTES_MAX {
                self.blobs.reserve(HEADER_MEMORY_BYTES, HEADER)?;
            }
            let loaded_bytes = self.bytes.len() as u64;
            let mut piece =
                vec![0; PIECE_BYTES.max(end as u64 - loaded_bytes).min(self.file_bytes - loaded_bytes) as usize];
            self.blobs.read(self.blob, loaded_bytes, &mut piece)?;
            self.bytes.extend_from_slice(&piece);
        }
        let taken = &self.bytes[self.at..end];
        self.at = end;
        Ok(taken)
    }

    fn u32(&mut self) -> Result<u32, FileFault> {
        let bytes = self.take(4)?.try_into().expect("four bytes were taken");
        Ok(u32::from_be_bytes(bytes))
    }

    fn u64(&mut self) -> Result<u64, FileFault> {
        Ok(u64::from(self.u32()?) << 32 | u64::from(self.u32()?))
    }

    fn count(&mut self) -> Result<u64, FileFault> {
        if self.version == 5 { self.u64() } else { Ok(self.u32()?.into()) }
    }

    /// Reads the record count, or `None` if it is `STREAMING` because the file was never closed.
    fn records(&mut self) -> Result<Option<u64>, FileFault> {
        let unknown = if self.version == 5 { u64::MAX } else { u32::MAX.into() };
        Ok(Some(self.count()?).filter(|count| *count != unknown))
    }

    /// Reads the magic number, and returns the version of the format.
    fn magic(&mut self) -> Result<u8, FileFault> {
        let fix = "convert it to NetCDF with xarray's `to_netcdf`, `cdo -f nc4 copy` or `nccopy`";
        let not_netcdf = |detail: &str| FileFault::new(FailureCode::NotNetcdf, detail, fix);
        match self.take(4).map_err(|_| not_netcdf("the file is too short to be NetCDF"))? {
            [b'C', b'D', b'F', version @ (1 | 2 | 5)] => Ok(*version),
            b"GRIB" => Err(not_netcdf("expected NetCDF, found GRIB")),
            _ => Err(not_netcdf("not a NetCDF file")),
        }
    }

    /// Reads a list that starts with `tag`. The format writes an absent list as two zeros.
    fn list<T>(
        &mut self,
        tag: u32,
        mut read_item: impl FnMut(&mut Self) -> Result<T, FileFault>,
    ) -> Result<Vec<T>, FileFault> {
        let found_tag = self.u32()?;
        let count = self.count()?;
        if (found_tag, count) == (0, 0) {
            return Ok(Vec::new());
        }
        if found_tag != tag {
            return Err(malformed("unexpected list tag"));
        }
        // The count is untrusted, so do not preallocate.
        let mut items = Vec::new();
        for _ in 0..count {
            items.push(read_item(self)?);
        }
        Ok(items)
    }

    /// Consumes `count` bytes and their padding to a multiple of 4, and returns them without it.
    fn padded(&mut self, count: u64) -> Result<&[u8], FileFault> {
        let padded_count = count.checked_next_multiple_of(4).and_then(|n| usize::try_from(n).ok());
        let taken = self.take(padded_count.ok_or_else(truncated)?)?;
        Ok(&taken[..count as usize])
    }

    fn name(&mut self) -> Result<String, FileFault> {
        let count = self.count()?;
        let bytes = self.padded(count)?;
        let text = core::str::from_utf8(bytes).map_err(|_| malformed("a name is not UTF-8"))?;
        Ok(text.to_string())
    }

    fn kind(&mut self) -> Result<Kind, FileFault> {
        let code = self.u32()? as usize;
        KINDS.get(code.wrapping_sub(1)).copied().ok_or_else(|| malformed("unknown data type"))
    }

    /// Reads the name and the value of an attribute.
    fn attribute(&mut self) -> Result<(String, AttributeValue), FileFault> {
        let name = self.name()?;
        let kind = self.kind()?;
        let count = self.count()?;
        let bytes = self.padded(count.checked_mul(kind.map_or(1, Number::bytes)).ok_or_else(truncated)?)?;
        let value = match kind {
            None => AttributeValue::Text(String::from_utf8_lossy(bytes).trim_end_matches('\0').to_string()),
            Some(number) => {
                let mut numbers = vec![0.0; count as usize];
                number.decode(bytes, &mut numbers);
                AttributeValue::Numbers(number, numbers)
            }
        };
        Ok((name, value))
    }

    /// Reads the description of a variable, in a file that has `dimension_count` dimensions.
    fn variable(&mut self, dimension_count: usize) -> Result<Variable, FileFault> {
        let name = self.name()?;
        let rank = self.count()?;
        if rank > RANK_MAX {
            return Err(malformed("a variable has too many dimensions"));
        }
        let mut ids = Vec::new();
        for _ in 0..rank {
            let index = self.count()?;
            if index >= dimension_count as u64 {
                return Err(malformed("a variable refers to an undefined dimension"));
            }
            ids.push(index as usize);
        }
        let attributes = self.list(TAG_ATTRIBUTE, HeaderReader::attribute)?;
        let kind = self.kind()?;
        // Skip `vsize`, which overflows for large variables. We compute the size from the shape instead.
        self.count()?;
        let begin = if self.version == 1 { self.u32()?.into() } else { self.u64()? };
        Ok(Variable { name, dimensions: ids, kind, begin, attributes })
    }
}
