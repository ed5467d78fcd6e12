//! The numeric storage types of input files.

use alloc::format;
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

/// Defines the enum `Number` and its methods from a table. Each row has the variant, its NumPy type string, the Rust
/// type and the byte-order conversions.
macro_rules! numbers {
    ($($number:ident $descr:literal $type:ty, $from:ident $to:ident;)*) => {
        /// The type of a stored number. `Big` means big-endian, which makes no difference for single bytes.
        #[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
        pub enum Number {
            $($number,)*
        }

        impl Number {
            const ALL: &[Number] = &[$(Number::$number,)*];

            /// Returns the size of one number.
            pub fn bytes(self) -> u64 {
                match self {
                    $(Number::$number => size_of::<$type>() as u64,)*
                }
            }

            /// Returns the NumPy type string.
            pub fn descr(self) -> &'static str {
                match self {
                    $(Number::$number => $descr,)*
                }
            }

            /// Decodes numbers as doubles. As in NumPy, integers above 2⁵³ are rounded.
            #[inline(always)]
            pub fn decode(self, bytes: &[u8], out: &mut [f64]) {
                match self {
                    $(Number::$number => {
                        for (value, bytes) in out.iter_mut().zip(bytes.as_chunks().0) {
                            *value = <$type>::$from(*bytes) as f64;
                        }
                    })*
                }
            }

            /// Casts a double to this type and encodes it.
            pub fn encode(self, value: f64) -> Vec<u8> {
                match self {
                    $(Number::$number => (value as $type).$to().into(),)*
                }
            }
        }
    };
}

numbers! {
    F32 "<f4" f32, from_le_bytes to_le_bytes;
    F64 "<f8" f64, from_le_bytes to_le_bytes;
    BigI8 "|i1" i8, from_be_bytes to_be_bytes;
    BigI16 ">i2" i16, from_be_bytes to_be_bytes;
    BigI32 ">i4" i32, from_be_bytes to_be_bytes;
    BigF32 ">f4" f32, from_be_bytes to_be_bytes;
    BigF64 ">f8" f64, from_be_bytes to_be_bytes;
    BigU8 "|u1" u8, from_be_bytes to_be_bytes;
    BigU16 ">u2" u16, from_be_bytes to_be_bytes;
    BigU32 ">u4" u32, from_be_bytes to_be_bytes;
    BigI64 ">i8" i64, from_be_bytes to_be_bytes;
    BigU64 ">u8" u64, from_be_bytes to_be_bytes;
    I16 "<i2" i16, from_le_bytes to_le_bytes;
    I32 "<i4" i32, from_le_bytes to_le_bytes;
    I64 "<i8" i64, from_le_bytes to_le_bytes;
    U16 "<u2" u16, from_le_bytes to_le_bytes;
    U32 "<u4" u32, from_le_bytes to_le_bytes;
    U64 "<u8" u64, from_le_bytes to_le_bytes;
}

impl Number {
    /// Returns the little-endian form of this type.
    pub fn little_endian(self) -> Number {
        Number::of_descr(self.descr().trim_start_matches('>')).expect("every type has a little-endian form")
    }

    /// Parses a NumPy type string. Booleans are read as bytes.
    pub fn of_descr(descr: &str) -> Option<Number> {
        let name = match descr.trim_start_matches(['|', '<', '=', '>']) {
            "b1" | "u1" => "|u1".into(),
            "i1" => "|i1".into(),
            other => format!("{}{other}", if descr.starts_with('>') { '>' } else { '<' }),
        };
        Number::ALL.iter().copied().find(|number| number.descr() == name)
    }
}
