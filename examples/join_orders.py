"""Join tables: an inner join, a left join, and a join of three tables.

In the top folder of the clone:
python examples/join_orders.py
"""

from map_reduce import Csv, ServerInterface, reducers

server = ServerInterface()
orders = server.read(Csv("examples/sample_orders.csv"))
customers = server.read(Csv("examples/sample_customers.csv"))
parcels = server.read(Csv("examples/sample_parcels.csv"))

# Revenue by country. A join gives (left, right) pairs.
sales = orders.join(customers, on="customer_id")
amounts = sales.map(lambda pair: (pair[1]["country"], float(pair[0]["amount"])))
print(amounts.reduce_by_key(reducers.sum).sort().collect())

# Orders by country. The order of an unknown customer counts for None.
print(orders.join(customers, on="customer_id", how="left").count_by("country").sort().collect())

# The Italian orders with the highest value that was still to be shipped on 15 March.
placed = sales.filter(lambda pair: pair[1]["country"] == "Italy" and pair[0]["date"] < "2026-03-15")
late = parcels.filter(lambda parcel: parcel["shipped"] > "2026-03-15").join(placed, on="order_id")
values = late.map(lambda pair: (pair[0]["order_id"], float(pair[0]["value"])))
print(values.reduce_by_key(reducers.sum).top(10, key=1))
