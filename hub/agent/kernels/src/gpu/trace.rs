//! Prints generic Rust mathematics as OpenCL C, by running it on numbers that record what is done to them.
//!
//! A GPU must give the bits of a CPU, so a second copy of a model in C would have to match the first operation by
//! operation, for ever. Instead, a function that is generic over [`Real`] is called with a [`Traced`] number. Each
//! operation appends one statement to a [`Tape`]. For example, `x * R::parameter(0.2) + 1.0` prints
//!
//! ```c
//! const double v1 = v0 * as_double(p->words[0]);
//! const double v2 = v1 + as_double(0x3ff0000000000000UL);
//! ```
//!
//! The Rust function's own branches and loops run while it is traced, so the statements are straight-line code.
//!
//! # Invariants
//!
//! * A statement has one operation, and constants are printed as bits. With contraction turned off, an OpenCL compiler
//!   therefore has no freedom to round differently.
//! * Only numbers and this module's own text reach the tape, and never a client's text.

use super::PARAMETER_WORDS;
use crate::real::{Real, Word};
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::cell::{Cell, RefCell};
use core::ops::{Add, BitAnd, BitOr, BitXor, Div, Mul, Neg, Not, Shl, Shr, Sub};

/// A program that is being written. Its statements expect a pointer `p` to the launch's parameters.
#[derive(Debug)]
pub struct Tape {
    source: RefCell<String>,
    variable_count: Cell<u32>,
    /// The index of the first word of the launch's parameters that the tape may use.
    first_parameter: usize,
    parameters: RefCell<Vec<u64>>,
}

impl Tape {
    /// Starts an empty program, which leaves the first `reserved_words` of the parameters to the caller.
    pub fn new(reserved_words: usize) -> Tape {
        Tape {
            source: RefCell::default(),
            variable_count: Cell::new(0),
            first_parameter: reserved_words,
            parameters: RefCell::default(),
        }
    }

    /// Appends a line of C.
    pub fn line(&self, text: &str) {
        self.source.borrow_mut().extend([text, "\n"]);
    }

    /// Returns the number that a C expression has at this point of the program.
    pub fn read<T: Scalar>(&self, expression: &str) -> Traced<'_, T> {
        let number = self.variable_count.replace(self.variable_count.get() + 1);
        self.line(&format!("const {} v{number} = {expression};", T::C_TYPE));
        Traced { value: T::default(), origin: Origin::Variable(self, number) }
    }

    /// Returns a number as a C expression.
    pub fn print<T: Scalar>(&self, number: Traced<'_, T>) -> String {
        self.print_operand(number.operand())
    }

    /// Assigns a number to a C variable.
    pub fn write<T: Scalar>(&self, place: &str, number: Traced<'_, T>) {
        self.line(&format!("{place} = {};", self.print(number)));
    }

    /// Returns the program, and the words of its parameters that follow the reserved ones.
    pub fn finish(self) -> (String, Vec<u64>) {
        (self.source.into_inner(), self.parameters.into_inner())
    }

    fn print_operand(&self, Operand { bits, conversion, origin }: Operand<'_>) -> String {
        match origin {
            Origin::Variable(_, number) => format!("v{number}"),
            Origin::Parameter if let Some(index) = self.parameter_index(bits) => {
                format!("{conversion}(p->words[{index}])")
            }
            // Parameters that do not fit into a launch become constants.
            Origin::Parameter | Origin::Constant => format!("{conversion}({bits:#x}UL)"),
        }
    }

    fn parameter_index(&self, bits: u64) -> Option<usize> {
        let mut parameters = self.parameters.borrow_mut();
        if !parameters.contains(&bits) && self.first_parameter + parameters.len() < PARAMETER_WORDS {
            parameters.push(bits);
        }
        Some(self.first_parameter + parameters.iter().position(|word| *word == bits)?)
    }
}

/// A type that a [`Traced`] value can have.
pub trait Scalar: Copy + Default {
    const C_TYPE: &str;
    /// The C function or cast that turns the result of [`Scalar::bits`] back into this type.
    const CONVERSION: &str;

    fn bits(self) -> u64;
}

impl Scalar for f64 {
    const C_TYPE: &str = "double";
    const CONVERSION: &str = "as_double";

    fn bits(self) -> u64 {
        self.to_bits()
    }
}

impl Scalar for u64 {
    const C_TYPE: &str = "ulong";
    const CONVERSION: &str = "";

    fn bits(self) -> u64 {
        self
    }
}

impl Scalar for bool {
    const C_TYPE: &str = "bool";
    const CONVERSION: &str = "(bool)";

    fn bits(self) -> u64 {
        self.into()
    }
}

#[derive(Clone, Copy, Debug)]
enum Origin<'t> {
    Constant,
    Parameter,
    /// A variable of the program, whose value is known only on the GPU.
    Variable(&'t Tape, u32),
}

/// A [`Traced`] value of any type.
#[derive(Clone, Copy)]
struct Operand<'t> {
    bits: u64,
    conversion: &'static str,
    origin: Origin<'t>,
}

/// A value of a program that is being written.
#[derive(Clone, Copy, Debug)]
pub struct Traced<'t, T> {
    /// The value itself, which is meaningless for a variable.
    value: T,
    origin: Origin<'t>,
}

impl<'t, T: Scalar> Traced<'t, T> {
    fn operand(self) -> Operand<'t> {
        Operand { bits: self.value.bits(), conversion: T::CONVERSION, origin: self.origin }
    }

    /// Returns the result of an operation, whose C form is `template` with the `operands` in place of its `#` signs.
    /// If no operand is a variable, nothing is printed, and the result is `value`.
    fn record(value: T, template: &str, operands: &[Operand<'t>]) -> Self {
        let mut origin = Origin::Constant;
        for operand in operands {
            match operand.origin {
                Origin::Constant => {}
                Origin::Parameter => origin = Origin::Parameter,
                Origin::Variable(tape, _) => {
                    let fill = |text: String, next: &Operand<'_>| text.replacen('#', &tape.print_operand(*next), 1);
                    return tape.read(&operands.iter().fold(template.into(), fill));
                }
            }
        }
        Traced { value, origin }
    }
}

impl<T: Scalar> From<T> for Traced<'_, T> {
    fn from(value: T) -> Self {
        Traced { value, origin: Origin::Constant }
    }
}

/// Implements operators that C spells as Rust does.
macro_rules! operators {
    ($type:ty: $($name:ident $method:ident $sign:tt),*) => {$(
        impl<'t, Other: Into<Traced<'t, $type>>> $name<Other> for Traced<'t, $type> {
            type Output = Self;

            fn $method(self, other: Other) -> Self {
                let other = other.into();
                let template = concat!("# ", stringify!($sign), " #");
                Traced::record(self.value $sign other.value, template, &[self.operand(), other.operand()])
            }
        }
    )*};
}

operators!(f64: Add add +, Sub sub -, Mul mul *, Div div /);
operators!(u64: BitAnd bitand &, BitOr bitor |, BitXor bitxor ^);
operators!(bool: BitAnd bitand &, BitOr bitor |, BitXor bitxor ^);

impl Neg for Traced<'_, f64> {
    type Output = Self;

    fn neg(self) -> Self {
        Traced::record(-self.value, "-#", &[self.operand()])
    }
}

impl Not for Traced<'_, bool> {
    type Output = Self;

    fn not(self) -> Self {
        Traced::record(!self.value, "!#", &[self.operand()])
    }
}

impl Shl<u32> for Traced<'_, u64> {
    type Output = Self;

    fn shl(self, count: u32) -> Self {
        Traced::record(self.value << count, &format!("# << {count}"), &[self.operand()])
    }
}

impl Shr<u32> for Traced<'_, u64> {
    type Output = Self;

    fn shr(self, count: u32) -> Self {
        Traced::record(self.value >> count, &format!("# >> {count}"), &[self.operand()])
    }
}

impl<'t> Real for Traced<'t, f64> {
    type Bits = Traced<'t, u64>;
    type Mask = Traced<'t, bool>;

    fn parameter(value: f64) -> Self {
        Traced { value, origin: Origin::Parameter }
    }

    fn sqrt(self) -> Self {
        Traced::record(Real::sqrt(self.value), "sqrt(#)", &[self.operand()])
    }

    fn abs(self) -> Self {
        Traced::record(self.value.abs(), "fabs(#)", &[self.operand()])
    }

    fn to_bits(self) -> Self::Bits {
        Traced::record(self.value.to_bits(), "as_ulong(#)", &[self.operand()])
    }

    fn from_bits(bits: Self::Bits) -> Self {
        Traced::record(f64::from_bits(bits.value), "as_double(#)", &[bits.operand()])
    }

    fn has_any(bits: Self::Bits, mask: u64) -> Self::Mask {
        let masked = bits & mask;
        Traced::record(masked.value != 0, "# != 0", &[masked.operand()])
    }

    fn less(self, other: impl Into<Self>) -> Self::Mask {
        let other = other.into();
        Traced::record(self.value < other.value, "# < #", &[self.operand(), other.operand()])
    }

    fn at_most(self, other: impl Into<Self>) -> Self::Mask {
        let other = other.into();
        Traced::record(self.value <= other.value, "# <= #", &[self.operand(), other.operand()])
    }

    fn equals(self, other: impl Into<Self>) -> Self::Mask {
        let other = other.into();
        Traced::record(self.value == other.value, "# == #", &[self.operand(), other.operand()])
    }

    fn select(condition: Self::Mask, yes: impl Into<Self>, no: impl Into<Self>) -> Self {
        let yes = yes.into();
        let no = no.into();
        let value = if condition.value { yes.value } else { no.value };
        Traced::record(value, "# ? # : #", &[condition.operand(), yes.operand(), no.operand()])
    }
}

impl Word for Traced<'_, u64> {
    fn parameter(value: u64) -> Self {
        Traced { value, origin: Origin::Parameter }
    }

    fn wrapping_add(self, other: u64) -> Self {
        Traced::record(self.value.wrapping_add(other), &format!("# + {other:#x}UL"), &[self.operand()])
    }

    fn wrapping_sub(self, other: Self) -> Self {
        Traced::record(self.value.wrapping_sub(other.value), "# - #", &[self.operand(), other.operand()])
    }

    fn low_half_times(self, factor: u32) -> Self {
        let template = format!("(ulong)(uint)# * {factor:#x}UL");
        Traced::record(self.value.low_half_times(factor), &template, &[self.operand()])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn traced(factors: &[f64]) -> (String, Vec<u64>) {
        let tape = Tape::new(PARAMETER_WORDS - 1);
        let doubled = |factor: f64| <Traced<f64> as Real>::parameter(factor) * 2.0;
        let product = factors.iter().fold(tape.read::<f64>("x"), |x, factor| x * doubled(*factor));
        tape.write("y", product);
        tape.finish()
    }

    #[test]
    fn programs_that_differ_in_parameters_have_the_same_source() {
        let (source, parameters) = traced(&[0.25]);
        assert_eq!(source, "const double v0 = x;\nconst double v1 = v0 * as_double(p->words[111]);\ny = v1;\n");
        assert_eq!(parameters, [0.5f64.to_bits()]);
        assert_eq!(traced(&[3.0]).0, source);
    }

    #[test]
    fn parameters_that_do_not_fit_become_constants() {
        let (source, parameters) = traced(&[0.25, 0.5]);
        assert!(source.contains("v1 * as_double(0x3ff0000000000000UL)"), "{source}");
        assert_eq!(parameters.len(), 1);
    }
}
