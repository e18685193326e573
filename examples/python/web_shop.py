"""The shop as a web service: login by e-mail address, sessions that expire, tags, a ranked search, and orders.

    gunicorn --preload --workers 4 --chdir examples/python web_shop:app

Set KVORUM_ENDPOINTS to choose the cluster, and SESSION_TTL_S to change how long a session lasts.
"""

import hashlib
import os
import secrets
from dataclasses import dataclass
from decimal import Decimal
from typing import Annotated
from uuid import UUID, uuid4

from flask import Flask, abort, request
from flask.typing import ResponseReturnValue as Reply
from pydantic import BaseModel, Field, ValidationError
from werkzeug.exceptions import HTTPException
from werkzeug.security import check_password_hash, generate_password_hash

import kvorum

SESSION_TTL_S = float(os.environ.get("SESSION_TTL_S", "1800"))
PAGE_SIZE = 10

ShortText = Annotated[str, Field(min_length=1, max_length=254)]


class Credentials(BaseModel):
    email: ShortText
    password: ShortText


class Product(BaseModel):
    name: ShortText
    description: str = ""
    tags: list[ShortText] = Field(default=[], max_length=20)
    price: Decimal = Field(ge=0, max_digits=12, decimal_places=2)


class Offer(BaseModel):
    product: Product
    stock: int = Field(ge=0)


class Order(BaseModel):
    product: ShortText


@dataclass
class Customer:
    email: str
    password_hash: str


CUSTOMERS = kvorum.Table("customers", UUID, Customer)
SESSIONS = kvorum.Table("sessions", bytes, UUID)
PRODUCTS = kvorum.Table("products", str, Product)
STOCK = kvorum.Table("inventory", str, int)
ORDERS = kvorum.Table("orders", tuple[UUID, str], Order)

# With --preload, this runs once, before the server forks. Each worker then opens its own connections.
client = kvorum.connect()
client.indexes.ensure("logins", "unique", prefix=CUSTOMERS.prefix, on="$.email nocase")
client.indexes.ensure("tags", "value", prefix=PRODUCTS.prefix, on=["$.tags[*]", "$.price"])
client.indexes.ensure(
    "catalogue",
    "text",
    prefix=PRODUCTS.prefix,
    on=["$.name", "$.description"],
    covering="$.tags[*]",
    stemming="english",
)
customers, sessions, products = client.table(CUSTOMERS), client.table(SESSIONS), client.table(PRODUCTS)

app = Flask(__name__)
app.config["MAX_CONTENT_LENGTH"] = 64 * 1024


def session_key(token: str) -> bytes:
    """Only hashes are stored, so a copy of the data doesn't give access to the sessions."""
    return hashlib.sha256(token.encode()).digest()


def current_session() -> bytes:
    return session_key(request.headers.get("Authorization", "").removeprefix("Bearer "))


def current_customer() -> UUID:
    return sessions.get(current_session()) or abort(401, "log in first")


def page_token() -> bytes | None:
    return request.args.get("page", type=bytes.fromhex)


@app.post("/customers")
def register() -> Reply:
    given, customer = Credentials.model_validate_json(request.data), uuid4()
    try:
        customers.put(customer, Customer(given.email, generate_password_hash(given.password)))
    except kvorum.DuplicateError:
        abort(409, "this e-mail address is taken")
    return {"id": customer}, 201


@app.post("/session")
def log_in() -> Reply:
    given = Credentials.model_validate_json(request.data)
    if found := customers.lookup("logins", given.email):
        customer_id, customer = found
        if check_password_hash(customer.password_hash, given.password):
            token = secrets.token_urlsafe()
            sessions.put(session_key(token), customer_id, ttl_s=SESSION_TTL_S)
            return {"token": token}, 201
    abort(401, "wrong e-mail address or password")


@app.get("/session")
def show_session() -> Reply:
    return {"customer": current_customer()}


@app.delete("/session")
def log_out() -> Reply:
    sessions.delete(current_session())
    return {}


@app.post("/products/<product_id>")
def offer(product_id: str) -> Reply:
    """Any customer can offer a product."""
    current_customer()
    given = Offer.model_validate_json(request.data)

    def add(txn: kvorum.Txn) -> None:
        if not txn.table(PRODUCTS).insert(product_id, given.product):
            abort(409, "this product exists")
        txn.table(STOCK).put(product_id, given.stock)

    client.transact(add)
    return {"id": product_id}, 201


@app.get("/tags/<tag>")
def list_tag(tag: str) -> Reply:
    """Lists the products with a tag, the cheapest first."""
    query = products.query("tags", "tags = ?", tag, order_by="price", page_size=PAGE_SIZE)
    page = query.page(page_token())
    found = [{"id": item.key, "name": item.value.name, "price": item.value.price} for item in page.items]
    return {"products": found, "next": page.next_token.hex() if page.next_token else None}


@app.get("/search")
def search() -> Reply:
    """Lists the best matches for `q`. With `tag`, a product must also have one of these tags."""
    tags = request.args.getlist("tag")
    condition, parameters = ("tags in ?", [tags]) if tags else ("", [])
    page = products.query(
        "catalogue",
        condition,
        *parameters,
        search=request.args["q"],
        weights={"name": 10},
        highlight_words=20,
        page_size=PAGE_SIZE,
    ).page(page_token())
    found = [{"id": item.key, "name": item.value.name, "highlights": item.highlights} for item in page.items]
    return {"products": found, "total": page.total_hits, "next": page.next_token.hex() if page.next_token else None}


@app.put("/orders/<order_id>")
def place(order_id: str) -> Reply:
    """The caller chooses the id, so that repeating the request doesn't order twice."""
    key, order = (current_customer(), order_id), Order.model_validate_json(request.data)

    def buy(txn: kvorum.Txn) -> Order:
        stock = txn.table(STOCK).get_for_update(order.product)
        if placed := txn.table(ORDERS).get(key):
            return placed
        if not stock:
            abort(409, "this product is not in stock")
        txn.table(STOCK).put(order.product, stock - 1)
        txn.table(ORDERS).put(key, order)
        return order

    return client.transact(buy).value.model_dump()


@app.errorhandler(HTTPException)
def refused(error: HTTPException) -> Reply:
    return {"error": error.description}, error.code or 500


@app.errorhandler(ValidationError)
@app.errorhandler(kvorum.InvalidError)
def invalid(error: Exception) -> Reply:
    return {"error": str(error)}, 400


@app.errorhandler(kvorum.UnavailableError)
@app.errorhandler(kvorum.ConflictError)
@app.errorhandler(kvorum.UndeterminedError)
def unavailable(error: kvorum.Error) -> Reply:
    app.logger.warning("%s: %s", request.path, error)
    return {"error": "try again later", "may_have_succeeded": isinstance(error, kvorum.UndeterminedError)}, 503
