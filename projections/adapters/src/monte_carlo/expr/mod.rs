//! The expression language of the `integral` and `expr` models, compiled to typed code for a stack machine.
//!
//! Operators from lowest to highest precedence: `||`, `&&`, `== !=`, `< <= > >=`, `+ -`, `* /`, unary `-`, `^`. All are
//! left-associative except `^`: `-2^2` is −4, `2^3^2` is 512 and `2^-1` is 0.5. Numbers and booleans are distinct
//! types, so `a < b < c` is an error. Both branches of an `if` are evaluated.
//!
//! `+ - * /` and `sqrt` follow IEEE 754, and `exp ln sin cos tanh pow` have a relative error below 10⁻¹⁴. `min` and
//! `max` propagate NaN and order −0 below +0. `^` uses repeated squaring if its exponent is an integer constant below
//! 2³¹, and `pow` otherwise. The choice is made at compile time so that all samples round the same way.

mod lexer;
mod parser;

use alloc::string::String;
use alloc::vec::Vec;
use forge_event::FailureCode;

/// Maximum length of an expression.
pub const TEXT_BYTES_MAX: usize = 4096;
/// Maximum nesting depth.
pub const DEPTH_MAX: u32 = 64;
/// Maximum number of operations in a program.
pub const OPS_MAX: usize = 1024;
/// Exclusive upper bound on variable indices.
pub const VARIABLES_MAX: u32 = 1024;
/// Maximum number of named constants.
pub const CONSTANTS_MAX: usize = 256;
/// Maximum length of a constant's name.
pub const NAME_BYTES_MAX: usize = 64;

const FUNCTIONS: [(&str, Op); 11] = [
    ("min", Op::Min),
    ("max", Op::Max),
    ("abs", Op::Abs),
    ("exp", Op::Exp),
    ("ln", Op::Ln),
    ("sqrt", Op::Sqrt),
    ("sin", Op::Sin),
    ("cos", Op::Cos),
    ("tanh", Op::Tanh),
    ("pow", Op::Pow),
    ("if", Op::If),
];

/// A random input of an expression.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Variable {
    /// `u0`, `u1`, …: uniform in (0, 1).
    Uniform(u32),
    /// `z0`, `z1`, …: standard normal.
    Normal(u32),
    /// `x0`, `x1`, …: a coordinate of a point in the integration domain.
    Coordinate(u32),
}

/// The names that an expression may use, besides functions.
#[derive(Clone, Copy, Debug)]
pub enum Names<'a> {
    /// The uniform random variables `u0`, `u1`, …, the normal random variables `z0`, `z1`, …, and these named
    /// constants.
    Draws(&'a [(String, f64)]),
    /// The coordinates `x0`, `x1`, … of an integration domain with this many dimensions.
    Box(u32),
}

/// A syntax or type error.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ExprFault {
    /// One-based character position in the expression.
    pub position: usize,
    /// `bad_expression`, `unknown_name` or `expression_too_large`.
    pub code: FailureCode,
    pub detail: String,
    /// A suggested fix. May be empty.
    pub fix: String,
}

/// An operation of the stack machine. Booleans are represented as 1 and 0.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Op {
    Constant(f64),
    /// The index of a variable in [`Program::variables`].
    Variable(u16),
    Negate,
    Abs,
    Exp,
    Ln,
    Sqrt,
    Sin,
    Cos,
    Tanh,
    /// An integer power by repeated squaring.
    Power(i32),
    Add,
    Subtract,
    Multiply,
    Divide,
    Pow,
    Min,
    Max,
    Less,
    LessOrEqual,
    Greater,
    GreaterOrEqual,
    Equal,
    NotEqual,
    And,
    Or,
    If,
}

impl Op {
    /// Number of operands on the stack. Each operation pushes one result.
    pub fn arity(self) -> usize {
        match self {
            Op::Constant(_) | Op::Variable(_) => 0,
            Op::Negate | Op::Abs | Op::Exp | Op::Ln | Op::Sqrt | Op::Sin | Op::Cos | Op::Tanh | Op::Power(_) => 1,
            Op::If => 3,
            _ => 2,
        }
    }

    /// Estimated time per value, in tenths of a nanosecond.
    fn cost(self) -> u64 {
        match self {
            Op::Sqrt => 12,
            Op::Exp | Op::Ln | Op::Sin | Op::Cos | Op::Tanh => 22,
            Op::Pow => 50,
            // Repeated squaring takes one step per bit of the exponent.
            Op::Power(n) => 4 + 2 * u64::from(32 - n.unsigned_abs().leading_zeros()),
            Op::Divide => 8,
            _ => 2,
        }
    }
}

/// A compiled expression.
///
/// The code is well typed, leaves one number on the stack, and never needs more than `stack` slots.
#[derive(Clone, PartialEq, Debug)]
pub struct Program {
    ops: Vec<Op>,
    variables: Vec<Variable>,
    stack: usize,
}

impl Program {
    /// Compiles an expression.
    ///
    /// # Errors
    /// The first syntax or type error.
    pub fn compile(text: &str, names: Names<'_>) -> Result<Program, ExprFault> {
        let (ops, variables) = parser::parse(text, names)?;
        // Simulate the evaluation to find `stack`, the greatest height that the stack reaches.
        let mut height = 0;
        let mut stack = 0;
        for op in &ops {
            height = height + 1 - op.arity();
            stack = stack.max(height);
        }
        assert_eq!(height, 1, "an expression leaves one value");
        Ok(Program { ops, variables, stack })
    }

    /// Returns the operations in order of execution.
    pub fn ops(&self) -> &[Op] {
        &self.ops
    }

    /// Maximum stack depth.
    pub fn stack(&self) -> usize {
        self.stack
    }

    /// The variables, in order of first use.
    pub fn variables(&self) -> &[Variable] {
        &self.variables
    }

    /// Estimated time per sample, excluding random number generation.
    pub fn cost_ns(&self) -> u64 {
        self.ops.iter().map(|op| op.cost()).sum::<u64>().div_ceil(10)
    }
}

/// Validates a constant's name.
///
/// # Errors
/// The reason why the name is invalid.
pub fn check_name(name: &str) -> Result<(), &'static str> {
    let has_valid_characters = name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_');
    if !has_valid_characters || name.is_empty() || name.as_bytes()[0].is_ascii_digit() {
        return Err("it must start with a letter or `_` and contain only letters, digits and `_`");
    }
    if name.len() > NAME_BYTES_MAX {
        return Err("it must be at most 64 bytes long");
    }
    if FUNCTIONS.iter().any(|(function, _)| *function == name) {
        return Err("it is the name of a function");
    }
    if parser::numbered(name, "u").is_some() || parser::numbered(name, "z").is_some() {
        return Err("`u` or `z` followed by a number is reserved for random variables");
    }
    Ok(())
}
